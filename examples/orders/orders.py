"""An order service with reminders, a limit for each shop and a nightly report."""

import threading
import time
from collections import Counter

import coterie


class OrderService:
    """Any number of processes can run this, both to take orders and to work on their jobs."""

    def __init__(self, client, *, remind_after="2d", report_at="30 2 * * *"):
        self.jobs = client.queue("order-jobs", codec="json", group_concurrency=2, max_rate="50/s")
        self.jobs.schedule("report", ["report", None], cron=report_at, timezone="Europe/Berlin")
        self.done = []
        self.most_at_once = Counter()
        self._remind_after = remind_after
        self._running = Counter()
        self._mutex = threading.Lock()

    def place(self, shop, order):
        self.jobs.put(["remind", order], key=f"order/{order}", group=shop, delay=self._remind_after)

    def postpone(self, order, delay):
        self.jobs.reschedule(key=f"order/{order}", delay=delay)

    def pay(self, order):
        self.jobs.cancel(key=f"order/{order}")

    def import_products(self, shop, count):
        self.jobs.put_many([["import", shop]] * count, group=shop)

    def work(self):
        return self.jobs.consume(self._handle, concurrency=8)

    def _handle(self, message):
        kind, subject = message.body
        if kind == "import":
            self._import_product(subject)
        self.done.append((kind, subject, message.id))

    def _import_product(self, shop):
        with self._mutex:
            self._running[shop] += 1
            self.most_at_once[shop] = max(self.most_at_once[shop], self._running[shop])
        time.sleep(0.05)
        with self._mutex:
            self._running[shop] -= 1


def main():
    with coterie.LocalCluster(3) as cluster, cluster.client() as client:
        # Days become seconds here. A sixth field of cron, in front, gives the second.
        service = OrderService(client, remind_after="3s", report_at="*/2 * * * * *")
        for order in (1, 2, 3):
            service.place("small-shop", order)
        service.pay(1)
        service.postpone(2, "4s")
        service.import_products("large-shop", 100)
        service.import_products("small-shop", 1)

        with service.work():
            time.sleep(1)
            leader = cluster.leader(service.jobs.stats()["partition"])
            cluster.kill(leader)
            print(f"Killed node{leader + 1}, which led the queue")
            while not any(kind == "report" for kind, _, _ in service.done):
                time.sleep(0.1)
            service.jobs.unschedule("report")
            service.jobs.join(timeout=60)

    done = list(dict.fromkeys(service.done))  # A job can run twice, and then has the same id.
    imports = [shop for kind, shop, _ in done if kind == "import"]
    print("Reminded of the orders", [order for kind, order, _ in done if kind == "remind"])
    print(f"Imported {len(imports)} products, at most {max(service.most_at_once.values())} at once")
    print(f"The small shop's import was number {imports.index('small-shop') + 1}")
    print(f"Wrote {sum(kind == 'report' for kind, _, _ in done)} reports")


if __name__ == "__main__":
    main()

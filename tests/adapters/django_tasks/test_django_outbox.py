"""The outbox and the schedules of `django.tasks`."""

import pytest

from support.clusters import new_cluster
from support.django_programs import runner

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def node():
    pytest.importorskip("coterie.clients.contrib.django_tasks")
    with new_cluster(1) as cluster:
        yield cluster


@pytest.fixture
def run(node, tmp_path):
    return runner(node, tmp_path)


def test_only_what_commits_is_sent(run):
    run("""
        migrate()
        call_command("makemigrations", "--check", "--dry-run")
        with atomic():
            kept = note.enqueue("kept")
            with rolled_back():
                inner = note.enqueue("inner")
                assert note.get_result(inner.id) == inner
            has_no_result(inner)
            savepoint = transaction.savepoint()
            by_hand = note.enqueue("by hand")
            transaction.savepoint_rollback(savepoint)
            has_no_result(by_hand)
            with atomic():
                note.enqueue("nested")
            from asgiref.sync import async_to_sync
            async_to_sync(note.aenqueue)("async")
            assert note.get_result(kept.id) == kept and kept.status == "READY"
            assert sent() == []
        with rolled_back():
            outer = note.enqueue("outer")
        has_no_result(outer)
        assert sent() == ["kept", "nested", "async"] and not rows()
        assert note.get_result(kept.id) == kept
    """)


def test_outside_a_transaction_no_database_is_used(run):
    run("""
        note.enqueue("sync").refresh()
        asyncio.run(note.aenqueue("async"))
        with pytest.raises(api.TaskResultDoesNotExist):
            note.get_result("0" * 32)
        assert sent() == ["sync", "async"] and connection.connection is None
    """)


def test_a_request_with_atomic_requests_sends_only_if_it_succeeds(run):
    run("""
        from django.http import HttpResponse
        from django.urls import path

        def view(request, label):
            note.enqueue(label)
            assert label not in sent()
            return HttpResponse(str(1 / (label != "bad")))

        urlpatterns = [path("<label>", view)]
        migrate()
        for database in connections.all():
            database.settings_dict["ATOMIC_REQUESTS"] = True
        with test.override_settings(ROOT_URLCONF="__main__", ALLOWED_HOSTS=["*"]):
            browser = test.Client(raise_request_exception=False)
            assert [browser.get(one).status_code for one in ("/bad", "/good")] == [500, 200]
            response = asyncio.run(test.AsyncClient().get("/asgi"))
        assert sent() == ["good", "asgi"] and not rows() and not rows("other")
    """)


def test_a_worker_sends_what_a_dead_process_has_committed(run):
    dies = """
        migrate()
        with atomic():
            transaction.on_commit(lambda: os._exit(9))
            note.enqueue("first")
            note.using(backend="second").enqueue("second")
    """
    run(dies, exit_code=9)
    run("""
        first, second = rows().order_by("id").values_list("task_id", flat=True)
        assert note.get_result(first).status == "READY"
        rows().update(due_at=timezone.now() + timedelta(seconds=60))
        assert backend.send_leftovers() == 0
        age(seconds=1)
        assert backend.send_leftovers() == 1 and sent() == ["first"]
        assert api.task_backends["second"].send_leftovers() == 1 and not rows()
        assert note.get_result(second).backend == "second"
        with test.utils.CaptureQueriesContext(connection) as queries:
            assert backend.send_leftovers() == 0
        assert len(queries) == 1
    """)


def test_an_outage_costs_a_commit_one_timeout_and_no_task(run):
    run("""
        migrate()
        outage = mock.patch.object(coterie.Queue, "put", side_effect=coterie.Unavailable("down"))
        with outage as put:
            with atomic():
                results = [note.enqueue(number) for number in range(3)]
            assert put.call_count == 1
            with pytest.raises(coterie.Unavailable):
                backend.send_leftovers(everything=True)
        results[0].refresh()
        assert backend.send_leftovers(everything=True) == 3 and sent() == [0, 1, 2]
    """)


@pytest.mark.parametrize("result_ttl_s", [60, 0])
@pytest.mark.parametrize("has_run", [False, True])
def test_a_row_that_is_sent_twice_runs_once(run, result_ttl_s, has_run):
    program = f"""
        migrate()
        put = coterie.Queue.put
        def after_the_window(self, body, dedup_id, **options):
            return put(self, body, **options)

        outage = mock.patch.object(Table, "delete", side_effect=django.db.OperationalError)
        with mock.patch.object(coterie.Queue, "put", after_the_window):
            with outage:
                with atomic():
                    note.enqueue("once")
                backend.send_leftovers(everything=True)
                assert sent() == ["once"]
                if {has_run}:
                    call_command("coterie_worker", "--batch")
            assert rows()
            call_command("coterie_worker", "--batch")
        assert runs == ["once"] and not sent() and not rows()
    """
    run(program, result_ttl_s)


def test_a_second_sender_keeps_the_result_and_only_one_takes_a_row(run):
    run("""
        migrate()
        with without_callbacks(), atomic():
            result = note.enqueue("done")
        table = Table("default", NAMESPACE, "default")
        (row,) = table.scan(only_due=False)
        assert [table.take(row, 60), table.take(row, 60)] == [True, False]
        assert not list(table.scan(only_due=True))
        record = table.read(row.subject)[0].change
        record.status = "SUCCESSFUL"
        backend.store.write(record)
        assert not result.cancel()
        call_command("coterie_worker", "--batch")
        assert note.get_result(result.id).status == "SUCCESSFUL" and not runs
    """)


def test_a_refused_row_stays_with_its_cause_and_blocks_no_other(run):
    log = run("""
        migrate()
        full = client.queue(f"{NAMESPACE}.full", max_length=1, on_full="block")
        full.put(b"other")
        with atomic():
            refused = note.using(queue_name="full").enqueue("refused")
        with without_callbacks(), atomic():
            damaged = note.enqueue("damaged")
            for number in range(101):
                note.enqueue(number)
        rows().filter(task_id=damaged.id).update(body=b"?")
        age(days=30)
        soon = timezone.now() + timedelta(seconds=4)
        assert backend.send_leftovers() == 101
        errors = [row.error.partition(":")[0] for row in rows().order_by("id")]
        assert errors == ["Full", "JSONDecodeError"]
        assert all(row.due_at > soon for row in rows())
        full.purge()
        age(seconds=1)
        assert backend.send_leftovers() == 1 and full.qsize() == 1
    """)
    assert "stays in the table coterie_tasks_outbox: Full" in log


def test_a_task_that_can_never_be_sent_is_refused_at_once_and_leaves_nothing(run):
    run("""
        migrate()
        for block in (contextlib.nullcontext, atomic):
            with block():
                with pytest.raises(coterie.BadName):
                    note.using(queue_name="x" * 300).enqueue("name")
                with pytest.raises(coterie.TooLarge):
                    note.enqueue("x" * 2**20)
        assert not rows() and not list(client.cache(f"{NAMESPACE}.tasks.results"))
    """)


def test_with_several_databases_all_must_commit(run):
    program = """
        migrate()
        for callbacks in (contextlib.nullcontext, without_callbacks):
            with callbacks():
                for outer, inner in [("default", "other"), ("other", "default")]:
                    with atomic(outer):
                        with atomic(inner):
                            note.enqueue("both")
                        before = sent()
                    with atomic(outer), rolled_back(inner):
                        first = note.enqueue("inner failed")
                    with rolled_back(outer), atomic(inner):
                        second = note.enqueue("outer failed")
                    has_no_result(first), has_no_result(second)
                    backend.send_leftovers(everything=True)
                    assert sent() == [*before, "both"]
        with atomic("other"):
            note.enqueue("other")
        assert len(sent()) == 5 and rows().count() == rows("other").count() == 4
        age(days=2)
        assert backend.send_leftovers() == 0 and not rows() and not rows("other")
    """
    run(program)


ROUTER = """
    class Router:
        def allow_migrate(self, database, app_label, **hints):
            return database == "default"

    SITE["DATABASE_ROUTERS"] = [Router()]
"""


def test_a_transaction_that_can_take_no_row_is_refused_and_the_named_step_helps(run):
    program = """
        migrate()
        task, keyed = note.enqueue("earlier"), note.using(key="k")
        calls = note.enqueue, task.cancel, keyed.cancel, lambda: task.reschedule(in_days(1))
        for outer in (contextlib.nullcontext, atomic):
            for call in calls:
                with outer(), atomic("other"):
                    with pytest.raises(api.InvalidTaskBackend, match="allow_migrate.*--fake"):
                        call()
            Router.db_for_write = lambda *_, **hints: "other"
        assert sent() == ["earlier"] and not rows()
        call_command("check")
    """
    log = run(program, settings=ROUTER)
    assert "coterie_tasks.W002" in log and "zero --fake --database=other" in log
    run("""
        call_command("migrate", "coterie_tasks", "zero", "--fake", "--database=other")
        migrate()
        with without_callbacks(), atomic("other"):
            note.enqueue("routed")
        assert backend.send_leftovers(everything=True) == 1 and sent() == ["earlier", "routed"]
    """)


def test_a_read_only_database_that_a_router_excludes_gets_no_row(run):
    program = """
        migrate()
        with atomic(), atomic("other"):
            note.enqueue("beside")
            assert rows().count() == 1
        assert sent() == ["beside"]
    """
    run(program, settings=ROUTER)


def test_a_change_uses_no_database_that_has_only_other_tasks(run):
    run("""
        migrate()
        no_cluster = mock.patch.object(coterie.Cache, "set", side_effect=AssertionError)
        with without_callbacks(), no_cluster, atomic("other"):
            unrelated = note.enqueue("unrelated")
        with mock.patch.object(connections["other"], "cursor", side_effect=OSError) as cursor:
            with atomic():
                result, _ = note.enqueue("by id"), note.using(key="k").enqueue("by key")
            note.using(key="outside", if_exists="replace").enqueue("outside")
            assert sent() == ["by id", "by key", "outside"]
            assert result.reschedule(in_days(1)) and result.cancel()
            assert note.using(key="k").cancel()
            has_no_result(result)
            assert not cursor.called
        unrelated.refresh()
        assert unrelated.cancel() and not rows("other") and sent() == ["outside"]
        with atomic("other"):
            note.using(key="own").cancel()
        with mock.patch.object(connections["other"], "cursor", side_effect=OSError):
            with atomic():
                result = note.enqueue("without a key")
            assert result.reschedule(in_days(1)) and result.cancel()
    """)


def test_a_test_without_databases_can_use_keys(run):
    run("""
        import unittest
        migrate()

        class Shop(test.SimpleTestCase):
            def test_it(self):
                assert note.using(key="a").enqueue("moved").reschedule(in_days(1))
                assert note.using(key="a").cancel()
                note.using(key="a").enqueue("kept")

        assert unittest.main(exit=False).result.wasSuccessful() and sent() == ["kept"]
    """)


def test_the_last_commit_wins_across_databases(run):
    """Each of two overlapping transactions may lose its sender."""
    run("""
        import itertools
        migrate()
        keyed = note.using(key="k", if_exists="replace")
        senders = without_callbacks, contextlib.nullcontext

        def commit_first():
            with first_sender(), atomic(first):
                keyed.enqueue("first")

        for first, last in [("other", "default"), ("default", "other")]:
            for first_sender, last_sender in itertools.product(senders, senders):
                with atomic(last):
                    with last_sender():
                        keyed.enqueue("last")
                    elsewhere(commit_first).result()
                    time.sleep(0.002)  # SQLite's clock counts milliseconds.
                backend.send_leftovers(everything=True)
                assert sent() == ["last"], (first, first_sender, last_sender)
                queue.purge()
    """)


def test_a_call_overtakes_no_unsent_change_in_another_database(run):
    run("""
        migrate()
        keyed, result = note.using(key="k", if_exists="replace"), note.enqueue("moved")
        with without_callbacks(), atomic("other"):
            keyed.enqueue("older"), result.reschedule(in_days(1))
        keyed.enqueue("newer"), result.reschedule(in_days(2))
        backend.send_leftovers(everything=True)
        assert sent() == ["newer"] and waiting() == {"moved": 2}
    """)


def test_an_outage_refuses_no_key_in_another_database(run):
    run("""
        migrate()
        with mock.patch.object(coterie.Cache, "set", side_effect=coterie.Unavailable("down")):
            with atomic("other"):
                note.using(key="k").enqueue("late")
        assert backend.send_leftovers(everything=True) == 1 and sent() == ["late"]
    """)


def test_an_ignored_database_and_a_replica_get_no_row(run):
    settings = """
        OPTIONS["IGNORED_DATABASES"] = ["other"]
        DATABASES["replica"] = {**DATABASES["default"], "TEST": {"MIRROR": "default"}}
    """
    program = """
        call_command("migrate")
        with rolled_back("other"):
            note.enqueue("at once")
        with rolled_back("replica"), atomic():
            note.enqueue("with default")
        assert sent() == ["at once", "with default"] and not rows()
        assert {one.id for one in backend.check()} <= {"coterie_tasks.W003"}
    """
    run(program, settings=settings)


@pytest.mark.parametrize("mode", [None, "IMMEDIATE"])
def test_a_system_check_asks_sqlite_for_immediate_transactions(run, mode):
    settings = f"""
        own = {{**SQLITE, "NAME": "db", "OPTIONS": {{"transaction_mode": {mode!r}}}}}
        SITE["DATABASES"] = {{"default": own}}
    """
    assert ("IMMEDIATE" in run('call_command("check")', settings=settings)) == (mode is None)


def test_sites_on_one_database_send_only_their_own_rows(run):
    dies = """
        migrate()
        with without_callbacks(), atomic():
            note.using(key="k").enqueue("own")
    """
    run(dies)
    other_site = """
        assert not note.using(key="k").cancel() and backend.send_leftovers(everything=True) == 0
    """
    run(other_site, settings='OPTIONS["URL"] += ".fr"')
    run('assert backend.send_leftovers(everything=True) == 1 and sent() == ["own"]')


def test_waiting_for_a_task_of_ones_own_transaction_raises(run):
    run("""
        migrate()
        before = note.enqueue("before")
        with atomic():
            transaction.on_commit(lambda: result.refresh())
            result = note.enqueue("own")
            with pytest.raises(transaction.TransactionManagementError, match="after the commit"):
                result.refresh()
            before.refresh()
        result.refresh()
    """)


def test_a_worker_sends_the_tasks_of_a_manual_commit(run):
    run("""
        migrate()
        connection.close()
        connection.settings_dict["AUTOCOMMIT"] = False
        for label, end in [("no", transaction.rollback), ("yes", transaction.commit)]:
            connection.cursor().execute("BEGIN")
            note.get_result(note.enqueue(label).id)
            end()
        assert sent() == []
        assert backend.send_leftovers(everything=True) == 1 and sent() == ["yes"]
        connection.close()
        assert not rows()
    """)


def test_a_missing_migration_is_named_and_the_transaction_goes_on(run):
    log = run("""
        with atomic():
            with pytest.raises(api.InvalidTaskBackend, match="manage.py migrate coterie_tasks"):
                note.enqueue("early")
            assert not transaction.get_rollback()
        for _ in range(2):
            assert backend.send_leftovers(everything=True) == 0
        migrate()
        with atomic():
            note.enqueue("late")
            with test.override_settings(INSTALLED_APPS=[]):
                with pytest.raises(api.InvalidTaskBackend, match="to INSTALLED_APPS"):
                    note.enqueue("no app")
        assert sent() == ["late"]
    """)
    assert log.count("--database=default") == 1


def test_a_receiver_of_all_models_does_not_see_the_rows(run):
    run("""
        from django.db.models import signals
        migrate()
        receiver = lambda **_: note.enqueue("audit")
        signals.post_save.connect(receiver), signals.post_delete.connect(receiver)
        with atomic():
            note.enqueue("own")
        assert sent() == ["own"]
    """)


def test_a_test_case_sends_only_what_it_asks_for(run):
    run("""
        import unittest
        migrate()

        class Shop(test.TestCase):
            def test_it(self):
                with mock.patch.object(coterie.Cache, "get", side_effect=AssertionError):
                    note.get_result(note.enqueue("kept back").id)
                    assert note.enqueue("cancelled").cancel()
                with self.captureOnCommitCallbacks(execute=True):
                    result = note.enqueue("captured")
                result.refresh()
                assert sent() == ["captured"]
                assert backend.send_leftovers(everything=True) == 3
                note.enqueue("never")

        assert unittest.main(exit=False).result.wasSuccessful()
        assert sent() == ["captured", "kept back"] and not rows()
    """)


def test_the_backend_follows_the_variable_and_needs_no_key_until_it_sends(run):
    run("""
        with mock.patch.dict(os.environ, COTERIE_ENDPOINTS="127.0.0.1:1", COTERIE_KEYS="absent"):
            call_command("check")
            migrate()
            with pytest.raises(ValueError, match="cannot read the key file"):
                note.enqueue("elsewhere")
        note.enqueue("here")
        assert sent() == ["here"]
    """)


def test_a_task_is_cancelled_and_moved_before_its_commit(run):
    run("""
        migrate()
        tomorrow = timezone.now() + timedelta(days=1)
        with atomic(), mock.patch.object(coterie.Cache, "get", side_effect=AssertionError):
            cancelled, restored, moved = map(note.enqueue, ["cancelled", "restored", "moved"])
            assert cancelled.cancel() and moved.reschedule(tomorrow)
            with rolled_back():
                assert restored.cancel() and moved.reschedule(timezone.now())
            assert note.get_result(moved.id).task.run_after == tomorrow
        has_no_result(cancelled)
        assert sent() == ["restored"] and not rows()
        assert queue.delayed()[0].due_at == pytest.approx(tomorrow.timestamp(), abs=10)
    """)


def test_an_unsent_task_is_cancelled_and_moved_even_while_a_worker_sends_it(run):
    run("""
        migrate()
        put = coterie.Queue.put
        tomorrow = timezone.now() + timedelta(days=1)

        def while_sending(label, edit):
            def edit_then_put(*args, **options):
                with mock.patch.object(coterie.Queue, "put", put):
                    assert edit(result)
                return put(*args, **options)

            with without_callbacks(), atomic():
                result = note.enqueue(label)
            with mock.patch.object(coterie.Queue, "put", edit_then_put):
                assert backend.send_leftovers(everything=True) == 1
            return result

        cancelled = while_sending("cancelled", lambda result: result.cancel())
        has_no_result(cancelled)
        moved = while_sending("moved", lambda result: result.reschedule(tomorrow))
        with without_callbacks(), atomic():
            note.using(key="k").enqueue("by key")
        assert note.using(key="k").cancel() and not note.using(key="k").cancel() and not rows()
        call_command("coterie_worker", "--batch")
        assert runs == [] and queue.stats()["delayed"] == 1 and moved.cancel()
    """)


def test_a_worker_that_was_cut_off_does_not_send_a_task_that_was_cancelled_meanwhile(run):
    run("""
        from coterie.clients.contrib._shared.workers.waiting import WORKER

        migrate()
        put, puts = coterie.Queue.put, []

        def put_after_the_window(self, body, dedup_id, **options):
            puts.append(body)
            if len(puts) == 1:
                assert backend.send_leftovers(everything=True) == 1  # as another worker
                assert result.cancel()
                raise coterie.Unavailable("cut off")
            return put(self, body, **options)

        with without_callbacks(), atomic():
            result = note.enqueue("cancelled")
        backend.patience = WORKER
        with mock.patch.object(coterie.Queue, "put", put_after_the_window):
            backend.send_leftovers(everything=True)
        assert sent() == []
    """)


@pytest.mark.parametrize("context", ["atomic", "contextlib.nullcontext"])
def test_a_task_that_was_cancelled_while_it_was_sent_does_not_hold_its_key(run, context):
    run(f"""
        migrate()
        put, keyed = coterie.Queue.put, note.using(key="k")

        def cancel_then_put(*args, **options):
            assert keyed.cancel()
            message_id = put(*args, **options)
            with mock.patch.object(coterie.Queue, "put", put), {context}():
                keyed.enqueue("next")
            return message_id

        with mock.patch.object(coterie.Queue, "put", cancel_then_put), atomic():
            keyed.enqueue("cancelled")
        call_command("coterie_worker", "--batch")
        assert runs == ["next"]
    """)


def test_keys_hold_across_transactions_and_a_late_row_replaces_no_newer_task(run):
    run("""
        migrate()
        kept = note.using(key="keep").enqueue("first")
        with atomic():
            second = note.using(key="keep").enqueue("second")
        replacing = note.using(key="replace", if_exists="replace")
        with without_callbacks(), atomic():
            outdated = replacing.enqueue("outdated")
        replacing.enqueue("newest")
        call_command("coterie_worker", "--batch")
        assert runs == ["first", "newest"] and not rows()
        assert note.get_result(second.id) == note.get_result(kept.id)
        has_no_result(outdated)
    """)


@pytest.mark.parametrize("seed", range(3))
def test_changes_take_effect_in_the_order_of_their_commits(run, seed):
    """Each block commits, rolls back, loses its sender, or is no transaction."""
    run(f"""
        migrate()
        choose, model, keys, results = random.Random({seed}).choice, {{}}, {{}}, {{}}

        def change(model, label):
            key, days = choose(["a", "b"]), choose(range(1, 300))
            holders = [one for one in model if keys[one] == key]
            kind = choose(["plain", "keep", "replace", "cancel key", "cancel", "move"])
            if kind in ("cancel", "move"):
                if target := choose([None, *list(results)[-4:]]):
                    result, waits = results[target], target in model
                    if kind == "cancel":
                        assert result.cancel() == waits
                        model.pop(target, None)
                    else:
                        assert result.reschedule(in_days(days)) == waits
                        model.update({{target: days}} if waits else {{}})
                return
            if kind in ("replace", "cancel key"):
                [model.pop(one) for one in holders]
            if kind == "cancel key":
                assert note.using(key=key).cancel() == bool(holders)
                return
            keys[label] = None if kind == "plain" else key
            task = note.using(key=keys[label], if_exists="replace" if kind == "replace" else "keep")
            result = task.using(run_after=in_days(days)).enqueue(label)
            if not (kind == "keep" and holders):
                model[label], results[label] = days, result

        for number in range(120):
            end = choose(["commit", "rollback", "crash", "crash", "none"])
            with contextlib.ExitStack() as block:
                if end == "crash":
                    block.enter_context(without_callbacks())
                if end != "none":
                    block.enter_context(rolled_back() if end == "rollback" else atomic())
                seen = dict(model) if end == "rollback" else model
                for step in range(choose([1, 2, 3])):
                    change(seen, f"{{number}}.{{step}}")
            if number % 6 == 5:
                backend.send_leftovers(everything=True)
                assert waiting() == model and not rows(), (number, waiting(), model)
    """)


@pytest.mark.parametrize("first", ["keep", "replace", "cancel"])
def test_a_sender_that_resumes_after_any_pause_undoes_no_later_change(run, first):
    """It pauses before each of its calls in turn, for longer than a `dedup_id` lasts."""
    run(f"""
        import itertools
        migrate()
        real = {{name: getattr(coterie.Queue, name) for name in ("put", "find", "cancel")}}

        def change(kind, label):
            if kind == "cancel":
                return note.using(key=key).cancel()
            note.using(key=key, if_exists=kind).enqueue(label)

        def call(name, *args, dedup_id=None, **options):
            if next(calls) == 0:
                backend.send_leftovers(everything=True) if is_helped else None
                [change(kind, "later") for kind in later]
            return real[name](*args, **options)

        for name in real:
            setattr(coterie.Queue, name, lambda *args, n=name, **given: call(n, *args, **given))
        cases = itertools.product([["replace"], ["cancel"], ["cancel", "keep"], []], [False, True])
        for (later, is_helped), step in itertools.product(cases, range(6)):
            key, calls = str((later, is_helped, step)), itertools.count(1)
            note.using(key=key).enqueue("older")
            if {first!r} == "keep":
                queue.purge()
            with atomic():
                change({first!r}, "paused")
                calls = itertools.count(-step)
            if next(calls) > 0:
                own = [] if {first!r} == "cancel" else ["paused"]
                assert sent() == (["later"] * (later != ["cancel"]) if later else own), key
            assert not rows()
            queue.purge()
    """)


def test_a_late_senders_message_does_not_run_before_it_is_taken_back(run):
    program = """
        migrate()
        put = coterie.Queue.put

        def pause_then_put(*args, dedup_id, **options):
            with mock.patch.object(coterie.Queue, "put", put):
                call_command("coterie_worker", "--batch")
                message_id = put(*args, **options)
                call_command("coterie_worker", "--batch")
            return message_id

        with mock.patch.object(coterie.Queue, "put", pause_then_put), atomic():
            note.enqueue("once")
        assert runs == ["once"] and queue.stats()["put"] == 2
    """
    run(program, result_ttl_s=0)


def test_a_task_that_was_kept_out_outlasts_the_eviction_of_results(run):
    run("""
        migrate()
        keyed = note.using(key="k", run_after=in_days(1))
        first = keyed.enqueue("first")
        with atomic():
            second = keyed.enqueue("second")
        backend.results.clear()
        assert note.get_result(second.id).id == first.id and second.cancel() and not waiting()
    """)


@pytest.mark.parametrize("is_full", [False, True], ids=["results evicted", "notes refused"])
def test_a_paused_senders_task_stays_cancelled_or_replaced(run, is_full):
    run(f"""
        migrate()
        put, add = coterie.Queue.put, coterie.Cache.add
        keyed = note.using(key="k", if_exists="replace")

        def add_if_room(cache, *args, **options):
            if {is_full} and not cache.name.endswith(".recent"):
                raise coterie.Full("no room")
            return add(cache, *args, **options)

        def pause_then_put(*args, **options):
            with mock.patch.object(coterie.Queue, "put", put):
                assert change()
                call_command("coterie_worker", "--batch")
                if not {is_full}:
                    backend.results.clear()
            return put(*args, **options)

        coterie.Cache.add = add_if_room
        for change in (lambda: result.cancel(), lambda: keyed.enqueue("new")):
            with mock.patch.object(coterie.Queue, "put", pause_then_put), atomic():
                result = keyed.enqueue("old")
            call_command("coterie_worker", "--batch")
        assert runs == ["new"] and not rows()
    """)


@pytest.mark.parametrize("change", ["result.cancel()", "keyed.enqueue('new')"])
def test_a_commit_reaches_a_task_that_a_worker_has_prefetched_meanwhile(run, change):
    run(f"""
        migrate()
        keyed = note.using(key="k", if_exists="replace")
        result = keyed.enqueue("old")
        with atomic():
            assert {change}
            prefetched = queue.get(timeout=30)
        prefetched.release()
        assert "old" not in sent()
    """)


def test_a_replacing_row_leaves_only_itself_at_each_step(run):
    run("""
        migrate()
        keyed, put = note.using(key="k", if_exists="replace"), coterie.Queue.put
        keyed.enqueue("old")

        def put_after_another(self, body, **options):
            assert sent() == []
            put(self, body.replace(b"new", b"between"), key=options["key"])
            return put(self, body, **options)

        with mock.patch.object(coterie.Queue, "put", put_after_another), atomic():
            keyed.enqueue("new")
        assert sent() == ["new"] and not rows()
    """)


def test_a_refused_task_can_be_cancelled_and_holds_up_its_key_no_longer(run):
    run("""
        migrate()
        queue.configure(max_length=1)
        queue.put(b"other")
        with atomic():
            refused = note.using(key="k").enqueue("refused")
        assert rows() and refused.cancel() and not rows()
    """)


def test_a_transaction_sees_its_own_changes_and_nobody_else_does(run):
    run("""
        migrate()
        cancelled, moved, later = note.enqueue("cancelled"), note.enqueue("moved"), in_days(3)
        with atomic():
            assert cancelled.cancel() and not cancelled.cancel() and moved.reschedule(later)
            has_no_result(cancelled)
            assert note.get_result(moved.id).task.run_after == later
            assert elsewhere(lambda: note.get_result(cancelled.id)).result() == cancelled
        assert waiting() == {"moved": 3} and not sent()
    """)


def test_a_deploy_changes_schedules_once_the_old_workers_have_stopped(run):
    run("""
        from coterie.clients.contrib.django_tasks.schedules import Schedules

        def release(**hours):
            task = {"task": "__main__.note"}
            own = {name: {**task, "cron": f"0 {hours[name]} * * *"} for name in hours}
            return Schedules("default", own)

        def after_workers_of(*releases):
            for one in releases:
                one.apply(backend.site, "default")
            return {one.name: one.cron and one.cron.split()[1] for one in queue.schedules()}

        queue.schedule("default:foreign", b"", every=3_600)
        old, new = release(changed=1, removed=2), release(changed=3, added=4)
        both = {"default:foreign": None, "default:added": "4"}
        during = {**both, "default:changed": "1", "default:removed": "2"}
        assert after_workers_of(old, new) == after_workers_of(old) == during
        assert after_workers_of(new, Schedules("other", {})) == during
        backend.site.cache("tasks.schedules").clear()  # as when its keys expire
        assert after_workers_of(new) == {**both, "default:changed": "3"}
        with pytest.raises(ValueError, match=r"SCHEDULES\\['late'\\].*hour"):
            release(late=25)
    """)


def test_an_open_list_finds_the_queue_of_a_removed_schedule(run):
    run("""
        from coterie.clients.contrib.django_tasks.schedules import Schedules
        from coterie.clients.contrib.django_tasks.selection import Selection

        entry = {"task": "__main__.note", "every": 3_600, "queue_name": "reports"}
        Schedules("default", {"removed": entry}).apply(backend.site, "reports")
        Schedules("second", {"other": {**entry, "queue_name": "mail"}}).apply(backend.site, "mail")
        selection = Selection(backend, wanted=(), excluded=(), scheduled=())
        selection.discover()
        assert selection.names == ["default", "reports"]
    """)


def test_a_periodic_run_that_waits_again_can_be_moved_and_cancelled(run):
    run("""
        from coterie.clients.contrib.django_tasks import Snooze
        from coterie.clients.contrib.django_tasks.schedules import Schedules

        @api.tasks.task(takes_context=True)
        def snooze(context):
            queue.unschedule("default:often")
            runs.append(context.task_result)
            raise Snooze(3_600)

        migrate()
        entry = {"task": "__main__.snooze", "every": 0.1}
        Schedules("default", {"often": entry}).apply(backend.site, "default")
        while not runs:
            call_command("coterie_worker", "--batch")
        assert runs[0].reschedule(timezone.now() + timedelta(days=1)) and runs[0].cancel()
        has_no_result(runs[0])
    """)

"""A web process of `wagtail_site.py`: publishes, renames and bulk publishes pages in the admin.

Like an editor, it repeats a request until it succeeds. The file `progress` has a line for each
request that did, so that the next process can go on after a kill.
"""

import sys
from functools import partial
from pathlib import Path

import django

import coterie

django.setup()

from django.contrib.auth.models import User  # noqa: E402
from django.test import Client  # noqa: E402
from wagtail.models import Page  # noqa: E402

browser = Client()
home = Page.objects.get(slug="home")


def post(path, fields):
    response = browser.post(f"/admin/{path}", fields)
    assert response.status_code == 302, (path, response.status_code)


def save(number, word, action):
    page = Page.objects.filter(slug=f"page-{number}").first()
    path = f"pages/{page.id}/edit/" if page else f"pages/add/home/homepage/{home.id}/"
    post(path, {"title": f"{word}{number}x", "slug": f"page-{number}", action: "1"})


def publish_all():
    ids = "&".join(f"id={page.id}" for page in Page.objects.child_of(home))
    post(f"bulk/wagtailcore/page/publish/?{ids}", {})


def main(pages):
    browser.force_login(User.objects.get_or_create(username="editor", is_superuser=True)[0])
    steps = [partial(save, number, "old", "action-publish") for number in range(pages)]
    # Every second new title stays a draft until the bulk action.
    actions = ("action-publish", "action-draft")
    steps += [partial(save, number, "new", actions[number % 2]) for number in range(pages)]
    steps.append(publish_all)
    progress = Path("progress")
    while (done := len(progress.read_text())) < len(steps):
        try:
            steps[done]()
        except coterie.CoterieError as error:
            print(f"request {done} failed: {error!r}", flush=True)
        else:
            with progress.open("a") as file:
                file.write("\n")


if __name__ == "__main__":
    main(int(sys.argv[1]))

"""A framework's options become a job's key and group."""

import pytest

from coterie.clients.contrib._shared.workers.job_options import PLAIN, JobOptions


def test_a_task_without_options_is_plain():
    assert JobOptions.read({"retries": 3, 7: "a header's name"}) is PLAIN
    assert JobOptions.read({"coterie_mark": 1}, own=["coterie_mark"]) is PLAIN
    assert JobOptions.read({"coterie_key": None, "coterie_if_exists": None}) == PLAIN


def test_the_text_of_a_key_and_a_group_is_unchanged():
    given = {"coterie_key": " Größe/1", "coterie_if_exists": "replace", "coterie_group": "a b"}
    assert JobOptions.read(given) == (" Größe/1", "replace", "a b")


@pytest.mark.parametrize(
    ("options", "error", "text"),
    [
        ({"coterie_grop": "a"}, ValueError, "unknown option 'coterie_grop'; use coterie_key"),
        ({"coterie_key": "a", "coterie_": None}, ValueError, "unknown option 'coterie_'"),
        ({"coterie_key": ""}, ValueError, "coterie_key must have from 1 to 255 bytes"),
        ({"coterie_group": "ö" * 128}, ValueError, "coterie_group must have from 1 to 255 bytes"),
        ({"coterie_group": 7}, TypeError, "coterie_group must be a string"),
        ({"coterie_key": "a", "coterie_if_exists": ["add"]}, ValueError, "must be one of 'keep'"),
        ({"coterie_if_exists": "replace"}, ValueError, "needs a coterie_key"),
    ],
)
def test_a_bad_option_is_refused(options, error, text):
    with pytest.raises(error, match=text):
        JobOptions.read(options)


def test_a_part_may_have_a_group_but_no_key():
    JobOptions(group="tenant").refuse_key_in("chord")
    with pytest.raises(ValueError, match="a part of a chord cannot have a coterie_key"):
        JobOptions(key="order/42").refuse_key_in("chord")

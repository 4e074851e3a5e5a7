"""`coterie cache trace` shows each near cache in the state that the key's home has granted it."""

import json

from coterie.clients.cli.cache import Tracer

from support.processes import until


def near_states(cache, capsys):
    Tracer(cache, "k", as_json=True).poll(at_s=0.0)
    states = json.loads(capsys.readouterr().out or "{}").get("states", {})
    return [state for holder, state in states.items() if holder.startswith("near")]


def test_a_holder_that_is_left_alone_stays_shared(cluster, client, name, capsys):
    near = client.cache(name, near=10)
    client.cache(name)["k"] = b"1"

    def is_shown_as(*states):
        assert near["k"] == b"1"  # A stall may outlast the lease.
        return near_states(near, capsys) == list(states)

    def is_shared_after_a_visit():
        with cluster.client() as visitor:
            assert visitor.cache(name, near=10)["k"] == b"1"
        return is_shown_as("S")

    until(lambda: is_shown_as("E"), "the only reader is in E")
    until(is_shared_after_a_visit, "the remaining reader is in S")


def test_a_write_back_owner_is_modified(client, name, capsys):
    near = client.cache(name, near=10, write_back=True)

    def is_modified():
        near["k"] = b"1"
        return near_states(near, capsys) == ["M"]

    until(is_modified, "the writer is in M")

"""What a user without the admin role sees of a node's status."""

from coterie.nodes.access.redaction import HIDDEN, redact_status
from coterie.protocols.common.scopes import MEMOIZE_PREFIX
from coterie.protocols.users.messages import User
from coterie.protocols.users.rules import Rights


def test_a_rule_for_metrics_does_not_show_the_lock_of_a_memoized_function():
    name = f"{MEMOIZE_PREFIX}digest/prices"
    status = {"lock": {"victims": [{"cycle": [(1, 2, name)]}]}}

    def shown_with(rule):
        rights = Rights(User("ann", rules=(rule,)))
        return redact_status(rights, status, ())["lock"]["victims"][0]["cycle"][0][2]

    assert shown_with("cache:*:read") == name
    assert shown_with("metrics:*:read") == HIDDEN

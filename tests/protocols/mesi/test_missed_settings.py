"""A partition that has missed the decision on a cache's settings."""

from coterie.protocols.mesi.messages import Configure, DecideSettings, RunStep
from coterie.protocols.mesi.state.settings import DURABLE, NO_SETTINGS

from support.settings_cluster import Port, SettingsCluster


def test_a_repeated_declaration_reaches_it(monkeypatch):
    send, cluster = Port.send, SettingsCluster()

    def lose_the_decision(port, to, message):
        if not (type(message) is RunStep and type(message.step) is DecideSettings):
            send(port, to, message)

    with monkeypatch.context() as patch:
        patch.setattr(Port, "send", lose_the_decision)
        cluster.send(1, Configure("c", True, 0, 3))
        cluster.run(5)
    assert cluster.settings("c") == [DURABLE, NO_SETTINGS, NO_SETTINGS]
    assert cluster.call(1, Configure("c", True, 0, 3)) == DURABLE
    cluster.run(1)
    assert cluster.settings("c") == [DURABLE] * 3

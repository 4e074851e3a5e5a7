import pytest
from fastapi.testclient import TestClient
from service import app


@pytest.fixture
def web(coterie_cluster):
    with TestClient(app) as web:  # runs the lifespan
        yield web


def test_a_finished_report_is_announced(web):
    with web.websocket_connect("/events") as events:
        assert web.post("/reports/2").status_code == 202
        assert events.receive_json() == web.get("/reports/2").json()


def test_the_sixth_request_is_refused(web):
    assert [web.post("/reports/2").status_code for _ in range(6)] == [202] * 5 + [429]

"""Responses of real nodes conform to the OpenAPI document."""

from __future__ import annotations

from typing import Any

import pytest
import schemathesis
from hypothesis import HealthCheck, given, settings
from hypothesis.errors import Unsatisfiable
from schemathesis import GenerationMode
from schemathesis.specs.openapi import checks

import coterie

from support.http_client import http_request

pytestmark = pytest.mark.slow

CHECKS = (
    checks.status_code_conformance,
    checks.content_type_conformance,
    checks.response_headers_conformance,
    checks.response_schema_conformance,
    checks.unsupported_method,
)


@pytest.fixture(scope="module")
def document(cluster: coterie.LocalCluster) -> Any:
    """The document, with waits cut short: what is sent for one test holds locks of another."""
    document: dict[str, Any] = http_request(cluster.http[1], "GET", "/openapi.json").json
    document["paths"]["/lock/{name}"]["post"]["requestBody"]["required"] = True
    body = document["components"]["schemas"]["LockBody"]
    body["required"] = ["timeout"]
    body["properties"]["timeout"]["maximum"] = 0.1
    receive = document["components"]["schemas"]["ReceiveBody"]
    receive["required"] = ["timeout"]
    receive["properties"]["timeout"]["maximum"] = 0.1
    document["paths"]["/queue/{name}/receive"]["post"]["requestBody"]["required"] = True
    del document["paths"]["/topic/{name}"]["get"]  # Its response never ends.
    loaded = schemathesis.openapi.from_dict(document)
    loaded.config.update(base_url=cluster.http[1])
    return loaded


@pytest.mark.parametrize("mode", list(GenerationMode))
def test_responses_match_the_schema(document: Any, mode: GenerationMode) -> None:
    tried = 0
    for found in document.get_all_operations():
        operation = found.ok()

        @given(case=operation.as_strategy(generation_mode=mode))
        @settings(max_examples=10, deadline=None, suppress_health_check=list(HealthCheck))
        def serves(case: Any) -> None:
            response = case.call()
            assert response.status_code < 500, response.content
            case.validate_response(response, checks=CHECKS)

        try:
            serves()
        except Unsatisfiable:  # nothing wrong can be sent to what takes nothing
            assert mode is GenerationMode.NEGATIVE
        else:
            tried += 1
    assert tried > (10 if mode is GenerationMode.POSITIVE else 3)

"""Each public class shows an example in its docstring."""

import ast
import re
from pathlib import Path

import pytest

import coterie

ROOT = Path(__file__).resolve().parents[2]
CLASSES = [(module, name) for name, module in coterie._MODULES.items() if name[0].isupper()]
ADAPTERS = [
    (".clients.contrib.celery.backend", "Backend"),
    (".clients.contrib.celery.beat", "Scheduler"),
    (".clients.contrib.celery.transport", "Transport"),
    (".clients.contrib.django", "CoterieCache"),
    (".clients.contrib.flask", "CoterieCache"),
    (".clients.contrib.limits", "AsyncCoterieStorage"),
    (".clients.contrib.limits", "CoterieStorage"),
    (".clients.contrib._shared.redis_lock", "RedisStyleLock"),
]


@pytest.mark.parametrize(("module", "name"), CLASSES + ADAPTERS)
def test_a_public_class_has_an_example_that_compiles(module: str, name: str) -> None:
    # Parsed and not imported, because an adapter's framework may not be installed.
    tree = ast.parse(ROOT.joinpath(*module.split(".")).with_suffix(".py").read_text())
    [found] = [node for node in tree.body if isinstance(node, ast.ClassDef) and node.name == name]
    examples = re.findall(r"```python\n(.+?)```", ast.get_docstring(found) or "", re.DOTALL)
    assert examples
    for example in examples:
        compile(example, name, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        assert set(re.findall(r"\bcoterie\.([A-Z]\w+)", example)) <= set(coterie.__all__)

"""A real node reports what it has measured."""

from coterie.nodes.admin.status import collect

MIB = 1 << 20


def test_the_report_has_the_measured_memory_and_the_buffers(cluster):
    process = collect(cluster.endpoints).nodes[0][2].process
    [memory] = [use for use in process.limits if use.limit == "memory"]
    assert 20 * MIB < memory.used < memory.most
    assert process.buffers["log_tail"].limit_bytes >= 4 * MIB

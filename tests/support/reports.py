"""Gives the reports that a test has built as JSON their type."""

from coterie.nodes.admin.diagnosis import diagnose
from coterie.nodes.admin.report import decode
from coterie.nodes.admin.status import Status


def typed(nodes):
    return [(name, endpoint, report and decode(report)) for name, endpoint, report in nodes]


def status_of(nodes, *fields):
    return Status(typed(nodes), *fields)


def diagnosis_of(nodes, quorum, earlier=(), **options):
    return diagnose(typed(nodes), quorum, typed(earlier), **options)

"""A fake port that sends and keeps reports of shortages, as the engine does."""

from coterie.protocols.limits.shortages import Shortages

from support.fake_port import FakePort


class ReportingPort(FakePort):
    def __init__(self):
        self.reports = Shortages()
        self.reports.port = self

    def shortages(self, group):
        return [*super().shortages(group), *self.reports.of(group)]

    def report_levels(self, levels):
        self.reports.on_counted("plugin", levels)
        if self.reports.report_at <= self.now():
            self.reports.report()

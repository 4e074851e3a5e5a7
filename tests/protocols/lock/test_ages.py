"""Ages stay accurate in bounded memory."""

from coterie.protocols.lock.ages import MARKS_MAX, Ages
from coterie.protocols.plugin import Moment


def test_ages_are_within_two_percent_after_a_day():
    ages, day = Ages(), 86_400
    assert ages.age_us(1, 5) == (0, True)
    for second in range(10, day):
        ages.mark(Moment(number=second, time_us=second * 10**6, hints=[]))
    assert len(ages._marks) <= MARKS_MAX
    for second in range(10, day, 97):
        age_us, older = ages.age_us(second, day * 10**6)
        assert 1 <= age_us / 1e6 / (day - second) <= 1.02 and not older
    assert ages.age_us(9, day * 10**6) == ((day - 10) * 10**6, True)

from coterie_ratelimit import RateLimit, Take

import coterie


def draw(random):
    return Take(random.choice("abcdef"), random.randint(0, 3), rate_per_s=5.0, burst=4)


def test_under_faults():
    coterie.simulate_plugin(RateLimit, draw)

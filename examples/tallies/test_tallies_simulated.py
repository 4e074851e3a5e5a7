from coterie_tallies import Count, Look, Tallies

import coterie


def draw(random):
    name = random.choice("abcdef")
    return random.choice([Count(name, random.randint(-5, 5)), Look(name)])


def test_under_faults():
    coterie.simulate_plugin(Tallies, draw)

from coterie_sortedset import Add, Peek, Pop, Range, Rank, Remove, SortedSets

import coterie


def draw(random):
    name, member = random.choice("abc"), random.choice("uvwxyz")
    if random.random() < 0.4:
        return Add(name, member, random.randrange(5), ttl_s=random.choice([0, 0.1, 2]))
    waiting = Peek(name, linger_us=300_000)
    return random.choice(
        [Remove(name, member), Pop(name), Rank(name, member), Range(name), waiting]
    )


def test_under_faults():
    coterie.simulate_plugin(SortedSets, draw)

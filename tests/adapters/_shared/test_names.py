"""Keys of any text, and Redis's glob patterns."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.clients.contrib._shared.names import key_start, name_prefix, valid_name
from coterie.clients.contrib._shared.patterns import Pattern, escape
from coterie.protocols.checking import is_valid_name

from support.redis_server import NEEDED, redis_server

texts = st.text("a'\"\\é\n\ud800😀*[", max_size=12) | st.just("sha256:")
keys = st.builds(lambda a, n, b: a + "x" * n + b, texts, st.sampled_from([0, 170, 300]), texts)


@given(keys, st.integers(0, 320))
def test_a_name_is_valid_and_shows_the_start_of_its_key(key, length):
    name = valid_name(key)
    assert is_valid_name(name) and name.startswith(name_prefix(key[:length]))
    assert key.startswith(key_start(name))
    assert key_start(name) == key or len(ascii(key)) > 182


@given(keys)
def test_an_escaped_text_matches_itself_only(key):
    pattern = Pattern(escape(key))
    assert pattern.prefix == key and pattern.matches(key) and not pattern.matches(key + "a")


@NEEDED
def test_patterns_match_as_in_redis():
    names = ["a", "ab", "abb", "abc", "b", "ba", "a*", "a?", "a-", "a]", "a^", "a\\", "a\nb", "a!"]
    patterns = [
        *("*", "a*", "*b", "a*b", "*a*b*", "a**b", "a?", "??", "a?b", "a\\*", "a\\?", "a\\\\"),
        *(
            "a[bc]",
            "a[^b]",
            "a[!b]",
            "a[a-c]*",
            "a[c-a]",
            "a[\\]]",
            "a[\\-]",
            "a[b^]",
            "a[]",
            "\\a",
        ),
    ]
    with redis_server() as server:
        server.client.mset(dict.fromkeys(names, 1))
        for text in patterns:
            pattern = Pattern(text)
            matches = sorted(filter(pattern.matches, names))
            assert matches == sorted(key.decode() for key in server.client.keys(text)), text
            assert all(name.startswith(pattern.prefix) for name in matches)


@pytest.mark.parametrize(("end", "matches"), [("b", False), ("a", True)])
def test_many_stars_do_not_backtrack(end, matches):
    assert bool(Pattern("*a" * 40 + end).matches("a" * 200)) == matches

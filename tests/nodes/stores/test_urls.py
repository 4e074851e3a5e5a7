"""Store URLs: what is accepted, and that no password is shown."""

import string
from urllib.parse import quote

import pytest

from coterie.nodes.cli.config import _redacted
from coterie.nodes.stores.urls import display, parse, parse_sentinel

FORMS = [
    "redis://:{}@h:1/0",
    "redis://h/0?password={}",
    "unix://:{}@/run/r.sock",
    "unix:///run/r.sock?db=1&password={}",
    "redis://u:{0}@a,redis://u:{0}@b",
    "redis+sentinel://:{0}@a,b:2/main/1?sentinel_password={0}",
]


@pytest.mark.parametrize("form", FORMS)
def test_no_part_of_a_password_is_shown(form):
    for mark in [*string.punctuation, "@/", "@?", "\u2100"]:
        for password in (f"4711{mark}secret", f"secret{mark}4711=secret"):
            assert parse(form.format(quote(password, safe="")))
            url = form.format(password)
            try:
                shown = str([*map(display, parse(url)), _redacted("store", url)])
            except ValueError as error:
                shown = str(error)
            assert "secret" not in shown and "4711" not in shown, url


@pytest.mark.parametrize(
    "url",
    [
        "redis://",
        "redis://u:p@ss:!@[::1]:1/2",
        "redis://h?db=3&socket_timeout=2&client_name=a@b&max_connections=9&protocol=3",
        "rediss://h?ssl_cert_reqs=none",
        "unix:///run/redis@main/r.sock",
    ],
)
def test_unusual_urls_are_accepted(url):
    assert parse(url) == (url,)


@pytest.mark.parametrize(
    ("url", "cause"),
    [
        ("redis://h?read_from_replicas=1", "stale"),
        ("redis://h/0,redis://h/1", "different databases"),
        ("redis://h?decode_responses=true", "bytes"),
        ("redis://h?sokcet_timeout=1", "sokcet_timeout"),
        ("redis://h?db=x", "remove db"),
        ("rediss://h?ssl_ca_certs=/missing", "TLS file"),
        ("rediss://h?ssl_certfile=/missing", "TLS file"),
        ("rediss://h?ssl_cert_reqs=sometimes", "remove ssl_cert_reqs"),
        ("redis://h?socket_timeout=1&health_check_interval=x", "remove health_check_interval"),
        ("rediss://h?ssl_ca_data=%C3%A9", "invalid ssl_ option"),
        ("rediss://h?ssl_ca_certs=a%00b", "invalid ssl_ option"),
        ("unix://r.sock", "socket path"),
        ("redis+sentinel://h", "SERVICE"),
        ("redis://h,redis+sentinel://h/main", "mixes"),
    ],
)
def test_invalid_urls_are_refused(url, cause):
    with pytest.raises(ValueError, match=cause):
        parse(url)


def test_sentinels_share_tls_options_but_not_the_password():
    url = parse_sentinel("rediss+sentinel://:p@a,[::1]:2/m/3?sentinel_password=s&ssl_ca_certs=c")
    query = "?username=&password=s&ssl_ca_certs=c"
    assert url.sentinels == (f"rediss://a:26379{query}", f"rediss://[::1]:2{query}")
    assert url.primary("::1", 4) == "rediss://:p@[::1]:4/3?ssl_ca_certs=c"

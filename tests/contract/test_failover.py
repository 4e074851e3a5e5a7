"""A program goes on when a node is lost."""


def test_a_new_client_finds_its_data_while_its_first_endpoint_is_down(whole, client, name):
    with client.lock(name) as grant:
        client.queue(name).put(b"photo-1.jpg")
        client.cache(name)["apple"] = b"1.10"
    whole.kill(0)
    with whole.client() as later, later.lock(name, timeout=30) as next_grant:
        assert next_grant.token > grant.token
        with later.queue(name).get(timeout=30) as message:
            assert message.body == b"photo-1.jpg"
        assert later.cache(name, near=10)["apple"] == b"1.10"

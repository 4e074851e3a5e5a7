"""A node refuses a setting that it would otherwise ignore, or take literally."""

import pytest

from coterie import Client
from coterie.clients.config import key_files
from coterie.clients.default_endpoints import default_endpoints
from coterie.nodes.config.configuration import SETTINGS, ConfigurationError, NodeConfiguration

PLACEHOLDERS = [
    "${COTERIE_SECRET_TOKEN}",
    "${COTERIE_SECRET_TOKEN:-x}",
    "$COTERIE_SECRET_TOKEN",
    "$coterie_secret_token",
    "$CoterieSecretToken",
    "$(COTERIE_SECRET_TOKEN)",
    "{{vault_secret_token}}",
    "%COTERIE_SECRET_TOKEN%",
    "<your-secret-token-here>",
    "prod-${COTERIE_SECRET_TOKEN}",
]


def configured(environ=None, /, **flags):
    return NodeConfiguration.from_options(environ or {}, **flags)


def config_file(directory, text):
    (directory / "coterie.toml").write_text(text)
    return str(directory / "coterie.toml")


def holding_a_node(directory):
    directory.mkdir(parents=True)
    (directory / "node.json").touch()
    return directory


def test_a_new_cluster_needs_every_peer_unless_a_majority_is_asked_for():
    assert configured().raft_settings.bootstrap_all
    assert not configured(bootstrap="majority").raft_settings.bootstrap_all


@pytest.mark.slow
@pytest.mark.parametrize("text", PLACEHOLDERS)
@pytest.mark.parametrize("key", [key for key, declared in SETTINGS.items() if declared.help])
def test_no_setting_takes_a_placeholder(key, text, tmp_path):
    file = config_file(tmp_path, f'{key} = "{text}"')
    for environ, flags in (({f"COTERIE_{key.upper()}": text}, {}), ({}, {key: text})):
        with pytest.raises(ConfigurationError, match=r"placeholder|is not set"):
            configured(environ, **flags)
    with pytest.raises(ConfigurationError, match=r"placeholder|is not set"):
        configured(config=file)


@pytest.mark.parametrize("password", ["${PASSWORD}", "$REDIS_PASSWORD", "<password>"])
def test_a_placeholder_in_a_store_url_is_refused_without_showing_the_url(password):
    with pytest.raises(ConfigurationError, match="placeholder") as raised:
        configured(store=f"redis://:{password}@h:1,redis://:secret@h:2")
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize(
    "token",
    [
        "k9$Qx{7}<ab>%zz%Lm3",
        "$2b$12$KIXQJQ5vZ1u0",
        "a$ABCdef1234567890",
        "$Goak6JuA4Xrg3Bs",
        "8i$(a5-)57b*n678ednuh@02g&ejp^-!",
        "@IOc1ys%!6BWhsQrk%yTUzpB*@$OQ8X6",
    ],
)
def test_a_random_token_is_no_placeholder(token):
    assert configured(http_token=token).http_token == token


@pytest.mark.parametrize("path", ["/var/lib/${UNSET_NAME}", "/var/lib/$UNSET_NAME/data", ""])
def test_a_data_directory_from_an_unset_variable_is_refused(path):
    with pytest.raises(ConfigurationError, match=r"UNSET_NAME, which is not set|is empty"):
        configured(data=path)


def test_a_client_takes_no_placeholder_as_its_name():
    with pytest.raises(ValueError, match="placeholder"):
        Client("127.0.0.1:1", name="worker-${HOSTNAME}")


@pytest.mark.parametrize(
    ("variable", "meant"),
    [
        ("COTERIE_HTTP_TOKN", "HTTP_TOKEN"),
        ("COTERIE_HTTP_TOKEN_FILE", "HTTP_TOKEN"),
        ("COTERIE_KEY_FILE", "KEYS"),
        ("COTERIE_DATA_DIR", "DATA"),
        ("COTERIE_NODE_NAME", "NAME"),
        ("coterie_zone", "ZONE"),
    ],
)
def test_a_misspelt_variable_is_refused(variable, meant):
    with pytest.raises(ConfigurationError, match=f"did you mean COTERIE_{meant}"):
        configured({variable: "value"})


def test_a_variable_is_no_slip_if_the_setting_is_given():
    assert configured({"COTERIE_NODE_NAME": "other"}, name="node1").name == "node1"


def test_a_misspelt_variable_does_not_lead_a_client_to_the_default_cluster(monkeypatch):
    monkeypatch.delenv("COTERIE_ENDPOINTS", raising=False)
    monkeypatch.setenv("COTERIE_ENDPOINT", "127.0.0.1:1")
    with pytest.raises(ValueError, match="did you mean COTERIE_ENDPOINTS"):
        default_endpoints()


@pytest.mark.parametrize("field", ["name", "secret", "cluster", "endpoints"])
def test_a_key_file_takes_no_placeholder(field, tmp_path):
    key_files.save(file := tmp_path / "admin.key", key_files.new_cluster()[1])
    kept = [line for line in file.read_text().splitlines() if not line.startswith(field)]
    file.write_text("\n".join([*kept, f'{field} = "${{VALUE}}"']))
    with pytest.raises(ValueError, match=f"(placeholder|invalid key) in {field}"):
        key_files.load(file)


def test_the_variables_of_other_programs_are_no_slips():
    names = "ENDPOINTS URL LOCK_TOKEN SERVICE_HOST SERVICE_PORT HTTP_SERVICE_PORT REDIS BASE"
    environ = {f"COTERIE_{name}": "x" for name in names.split()}
    assert configured({**environ, "COTERIE_HTTPS_PORT": "tcp://10.0.0.5:443"}) == configured()


@pytest.mark.parametrize("by_flag", [True, False], ids=["systemd", "image"])
@pytest.mark.parametrize(
    ("line", "holder", "is_refused"),
    [
        ('data = "ROOT/ssd"', None, True),
        ('data = "data"', "data", True),
        ('name = "node1"', "coterie-data/node1", True),
        ('data = "data"', None, False),
        ('data = "ROOT/state"', "state", False),
    ],
)
def test_a_data_directory_does_not_hide_the_files(line, holder, is_refused, by_flag, tmp_path):
    file, state = config_file(tmp_path, line.replace("ROOT", str(tmp_path))), tmp_path / "state"
    if holder:
        holding_a_node(tmp_path / holder)
    environ, flags = ({}, {"data": str(state)}) if by_flag else ({"COTERIE_DATA": str(state)}, {})
    if is_refused:
        with pytest.raises(ConfigurationError, match="overrides"):
            configured(environ, config=file, **flags)
    else:
        assert configured(environ, config=file, **flags).data_dir == state


def test_a_flag_overrides_the_variable_only_if_that_holds_no_node(tmp_path):
    environ = {"COTERIE_DATA": str(tmp_path / "ssd")}
    assert configured(environ, data=str(tmp_path / "state")).data_dir == tmp_path / "state"
    holding_a_node(tmp_path / "ssd")
    with pytest.raises(ConfigurationError, match="holds a node"):
        configured(environ, data=str(tmp_path / "state"))

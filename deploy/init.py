"""Prepares the application in the current folder for compose.yaml, once. Needs only Python.

Usage: ``python3 deploy/init.py [GRAPH]``, where GRAPH is a name in langgraph.json, or one like ``app:agent``.
"""

import base64
import hashlib
import json
import re
import secrets
import sys
from pathlib import Path

CLONE = Path(__file__).resolve().parents[1]
FOLDER, ADDITIONS = "countermand-deploy", "compose.countermand.yaml"

# Not COMPOSE_FILE in .env: without a file here, Compose would prefer that of a parent folder.
_COMPOSE = """\
include:
  - path: ["${COUNTERMAND}/compose.yaml", "${APPLICATION}/compose.countermand.yaml"]
"""
_NO_ADDITIONS = """\
# Your additions to Countermand's compose.yaml. Begin the paths of your files with ${APPLICATION}/.
services: {}
"""

_ED25519 = bytes.fromhex("302e020100300506032b657004220420")
"""What precedes the 32 bytes of an Ed25519 key in PKCS #8 (RFC 8410, section 7)."""

_CACHE_PERMISSIONS = (
    "resetkeys ~cm:* -@all +evalsha +script|load +ping +strlen +get +getrange +set +pexpire +unlink +xadd +xread +time"
)
"""As in docs/concepts/context-cache.md."""


def new_secrets() -> dict[str, str]:
    """The content of each file. Those in capitals are environment variables of Countermand's commands."""
    temporal, audit, redis, grafana, mcp, codec, admin = (secrets.token_hex(24) for _ in range(7))
    signing_key = base64.b64encode(_ED25519 + secrets.token_bytes(32)).decode()
    return {
        "temporal_password": temporal,
        # Without a password, Redis accepts nothing but the health check's PING.
        "redis_acl": "user default on nopass resetkeys -@all +ping\n"
        f"user countermand on #{hashlib.sha256(redis.encode()).hexdigest()} {_CACHE_PERMISSIONS}",
        "COUNTERMAND_REDIS_URL": f"redis://countermand:{redis}@redis:6379/0",
        "COUNTERMAND_AUDIT_DATABASE": f"postgresql+psycopg://countermand:{audit}@postgresql:5432/audit",
        "COUNTERMAND_AUDIT_SALTS": f"postgresql+psycopg://countermand:{audit}@postgresql:5432/audit_salts",
        "COUNTERMAND_AUDIT_KEY": f"-----BEGIN PRIVATE KEY-----\n{signing_key}\n-----END PRIVATE KEY-----",
        "COUNTERMAND_PAYLOAD_KEY": base64.b64encode(secrets.token_bytes(32)).decode(),
        "COUNTERMAND_SESSION_KEY": secrets.token_hex(32),
        # The token is for you; the servers get only its hash.
        "admin_token": admin,
        "users": f'admin: {{role: operator, sha256: "{hashlib.sha256(admin.encode()).hexdigest()}"}}',
        # Only the profiles use these.
        "COUNTERMAND_TOKEN": mcp,
        "COUNTERMAND_CODEC_TOKEN": codec,
        "grafana_password": grafana,
    }


def only_graph(application: Path) -> str:
    """The graph to serve if none is named; empty if the application's own Compose file decides."""
    if (project := application / "langgraph.json").is_file():
        try:
            names = [*json.loads(project.read_bytes())["graphs"]]
        except (ValueError, KeyError, TypeError) as error:
            sys.exit(f"{project} must be JSON with the entry 'graphs': {error}")
        return names[0] if len(names) == 1 else sys.exit(f"add the graph to serve, one of: {', '.join(names)}")
    if (application / "app.py").is_file():
        return "app:agent"
    if (application / ADDITIONS).is_file():
        return ""
    sys.exit("there is no langgraph.json or app.py here: run this in your application's folder, or add module:graph")


def main(application: Path, graph: str) -> None:
    """Write the folder in which ``docker compose`` is run."""
    folder = application / FOLDER
    if folder.exists():
        sys.exit(f"{folder} exists: its keys decrypt what is already stored, so they are not replaced")
    # Only the owner can enter the folder. The files are readable, because containers run as other users.
    folder.mkdir(mode=0o700)
    (folder / ".gitignore").write_text("*\n", "utf-8")
    (folder / "compose.yaml").write_text(_COMPOSE, "utf-8")
    (folder / "secrets").mkdir()
    for name, content in new_secrets().items():
        file = folder / "secrets" / name
        file.write_text(f"{content}\n", "utf-8")
        file.chmod(0o644)
    if not (application / ADDITIONS).exists():
        (application / ADDITIONS).write_text(_NO_ADDITIONS, "utf-8")
    # New secrets must not meet the volumes of another folder with this name.
    name = "-".join([*re.findall("[a-z0-9]+", application.name.lower()), secrets.token_hex(2)])
    variables = {
        "COMPOSE_PROJECT_NAME": name,
        "COUNTERMAND": CLONE,
        "APPLICATION": application,
        "GRAPH": graph,
        "WEB_PORT": 8720,
    }
    (folder / ".env").write_text("".join(f"{key}='{value}'\n" for key, value in variables.items()), "utf-8")
    print(f"Created {FOLDER} for {graph or 'the demo'}. Back it up: without its keys, no stored saga can be undone.")
    print(f"Next: cd {FOLDER} && docker compose up --build --wait")
    print("Then open http://localhost:8720, and sign in with the content of secrets/admin_token.")


if __name__ == "__main__":
    if any(argument.startswith("-") for argument in sys.argv[1:]):
        sys.exit(__doc__)
    main(Path.cwd(), sys.argv[1] if len(sys.argv) > 1 else only_graph(Path.cwd()))

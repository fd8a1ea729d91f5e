"""Creates the secrets that compose.yaml mounts, once: ``python3 deploy/make_secrets.py``. Needs only Python."""

import base64
import hashlib
import secrets
import sys
from pathlib import Path

FOLDER = Path(__file__).resolve().parents[1] / "secrets"

_ED25519 = bytes.fromhex("302e020100300506032b657004220420")
"""What precedes the 32 bytes of an Ed25519 key in PKCS #8 (RFC 8410, section 7)."""

_CACHE_PERMISSIONS = (
    "resetkeys ~cm:* -@all +evalsha +script|load +ping +strlen +get +getrange +set +pexpire +unlink +xadd +xread +time"
)
"""As in docs/concepts/context-cache.md."""


def new_secrets() -> dict[str, str]:
    """The content of each file. Those in capitals are environment variables of Countermand's commands."""
    postgres, temporal, audit, redis, grafana, mcp, codec, world, admin = (secrets.token_hex(24) for _ in range(9))
    signing_key = base64.b64encode(_ED25519 + secrets.token_bytes(32)).decode()
    return {
        "postgres_password": postgres,
        "temporal_password": temporal,
        "audit_password": audit,
        "grafana_password": grafana,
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
        "COUNTERMAND_TOKEN": mcp,
        "COUNTERMAND_CODEC_TOKEN": codec,
        "COUNTERMAND_WORLD_TOKEN": world,
        "COUNTERMAND_WORLD_URL": f"http://:{world}@world:8700",
    }


def main(folder: Path) -> None:
    """Write the files."""
    if folder.exists():
        sys.exit(f"{folder} exists: its keys decrypt what is already stored, so they are not replaced")
    # Only the owner can enter the folder. The files are readable, because containers run as other users.
    folder.mkdir(mode=0o700)
    for name, content in new_secrets().items():
        file = folder / name
        file.write_text(f"{content}\n", "utf-8")
        file.chmod(0o644)
    print(f"Created {folder}. Back it up: without the payload key, no stored saga can be undone.")


if __name__ == "__main__":
    main(Path(sys.argv[1]) if len(sys.argv) > 1 else FOLDER)

"""The tables of docs/reference/settings.md. To rewrite them: ``python -m tests.unit.docs.settings_table``."""

from pathlib import Path

from countermand.runtime.doctor.facts import VARIABLES
from countermand.settings import PREFIX

PAGE = Path(__file__).parents[3] / "docs/reference/settings.md"
_HEADING = "| variable | default | purpose |\n| --- | --- | --- |\n"
_SUBJECTS = {
    "Your application": "APP BUILD_ID STATE_FOLDER RECORD_RUNS DEBUG",
    "Servers": """TEMPORAL_HOST TEMPORAL_PROFILE NAMESPACE TASK_QUEUE REDIS_URL AUDIT_DATABASE AUDIT_SALTS
        PAYLOAD_FOLDER""",
    "Keys": "PAYLOAD_KEY AUDIT_KEY SECRETS_FOLDER ACCEPT_PLAIN_PAYLOADS AUDIT_WITNESS",
    "Workers": """RECOVERY_SECONDS HEAL_HOURS RECORD_DAYS DRAIN_SECONDS ADMISSION_SECONDS PROVIDER_RATES NOTIFY_URLS
        WEB_URL CALLBACK_BASE_URL CALLBACK_SECRET SANDBOX SANDBOX_KERNEL""",
    "Models": "MODEL MODEL_RATE MODEL_PRICES MODEL_TIMEOUT MODEL_WINDOW",
    "Sign-in": """OIDC_ISSUER OIDC_CLIENT_ID OIDC_CLIENT_SECRET OIDC_AUDIENCE OIDC_SCOPE OIDC_USER_CLAIM OIDC_ROLE_CLAIM
        OIDC_TENANT_CLAIM OIDC_ADMIT_CUSTOMERS SESSION_KEY REQUESTS_PER_MINUTE TOKEN CODEC_TOKEN""",
    "Tests and the demo": "TEST_SERVER TEST_FOLDER MODEL_FOLDER ALLOW_MODEL_REQUESTS WORLD_URL WORLD_TOKEN",
}


def settings_table() -> str:
    subjects = {subject: [PREFIX + name for name in names.split()] for subject, names in _SUBJECTS.items()}
    assert sorted(name for names in subjects.values() for name in names) == sorted(VARIABLES), "give each one a subject"
    rows = {name: f"| `{name}` | {variable.default} | {variable.purpose} |\n" for name, variable in VARIABLES.items()}
    tables = (
        f"### {subject}\n\n{_HEADING}{''.join(rows[name] for name in names)}" for subject, names in subjects.items()
    )
    return "\n".join(tables)


if __name__ == "__main__":
    before, _, after = PAGE.read_text("utf-8").partition("### ")
    _, _, rest = after.partition("\n## ")
    PAGE.write_text(f"{before}{settings_table()}\n## {rest}", "utf-8")

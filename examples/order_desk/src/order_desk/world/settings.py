"""Settings of the simulator: clock, delays, quotas and seed data."""

from pydantic import Field, NonNegativeInt
from sqlalchemy.orm import Mapped, Session, mapped_column

from order_desk.world.database import Base
from order_desk.world.models.common import WireModel
from order_desk.world.models.dns import Content
from order_desk.world.models.mail import Letter


class Settings(WireModel):
    """Behaviour of the providers. Delays are in seconds of the simulated clock, which is ``clock_offset_s`` ahead."""

    clock_offset_s: float = Field(default=0, ge=0)
    provision_delay_s: float = Field(default=0, ge=0)
    terminate_delay_s: float = Field(default=0, ge=0)
    propagation_delay_s: float = Field(default=0, ge=0)
    refund_delay_s: float = Field(default=60, ge=0)
    refunds_held: bool = Field(default=False, description="The balance is too low: refunds stay pending.")
    captures_held: bool = Field(default=False, description="Captures on Stripe's wire stay processing.")
    cluster_quota: NonNegativeInt = Field(default=10_000, description="Maximum clusters per region.")


class Seed(WireModel):
    """A request to seed data and change settings; omitted fields are left unchanged."""

    provision_delay_s: float | None = Field(default=None, ge=0)
    terminate_delay_s: float | None = Field(default=None, ge=0)
    propagation_delay_s: float | None = Field(default=None, ge=0)
    refund_delay_s: float | None = Field(default=None, ge=0)
    refunds_held: bool | None = None
    captures_held: bool | None = None
    cluster_quota: NonNegativeInt | None = None
    stock: dict[str, NonNegativeInt] = Field(default={}, description="Available units by plan.")
    records: list[Content] = Field(default=[], description="Existing DNS records.")
    letters: list[Letter] = Field(default=[], description="Received messages.")


class AdvanceClock(WireModel):
    """A request to advance the simulated clock."""

    seconds: float = Field(gt=0, le=10**9)


class SettingsRow(Base, kw_only=True):
    """The single row that stores the settings."""

    __tablename__ = "settings"

    id: Mapped[int] = mapped_column(primary_key=True)
    settings: Mapped[str]


def load(session: Session) -> Settings:
    """The stored settings, or the defaults."""
    row = session.get(SettingsRow, 1)
    return Settings.model_validate_json(row.settings) if row else Settings()


def save(session: Session, settings: Settings) -> None:
    """Store the settings."""
    session.merge(SettingsRow(id=1, settings=settings.model_dump_json()))

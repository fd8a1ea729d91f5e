"""Test payment methods. Source: https://docs.stripe.com/testing. No real cards."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Card:
    """How a test card behaves: its error codes if it is declined, disputes, and refunds that fail later."""

    code: str | None = None
    decline_code: str | None = None
    challenged: bool = False
    disputed: bool = False
    refund_fails: bool = False


CARDS = {
    "pm_card_visa": Card(),
    "pm_card_mastercard": Card(),
    "pm_card_visa_chargeDeclined": Card("card_declined", "generic_decline"),
    "pm_card_visa_chargeDeclinedInsufficientFunds": Card("card_declined", "insufficient_funds"),
    "pm_card_visa_chargeDeclinedLostCard": Card("card_declined", "lost_card"),
    "pm_card_chargeDeclinedExpiredCard": Card("expired_card"),
    "pm_card_chargeDeclinedProcessingError": Card("processing_error"),
    "pm_card_authenticationRequired": Card("authentication_required", "authentication_required", challenged=True),
    "pm_card_threeDSecure2Required": Card("authentication_required", "authentication_required", challenged=True),
    "pm_card_createDispute": Card(disputed=True),
    "pm_card_refundFail": Card(refund_fails=True),
}

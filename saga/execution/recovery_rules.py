"""The rules of forward recovery, as one pure function from evidence to action.

The first row that fits decides::

    evidence                                                   action
    no attempt can have had an effect                          resend
    the probe finds the effect but no result, and keys work    resend: the provider repeats its response
    it finds the call's effect                                 adopt that as the call's result
    it fails or finds a part, and the key may have expired     wait
    no probe can tell, and the key may have expired            give up: the step is in doubt
    the provider takes keys, or the call only reads            resend
    there is no probe, or it can't tell                        give up: the step is in doubt
    the probe fails, or a request may still land or show       wait
    the probe finds nothing                                    resend
    it finds a part, and the tool resumes                      resend
    it finds a part, and the tool has an undo                  undo that part
    it finds a part                                            give up

A call without attempts left is never resent. ``forward_recovery.py`` gathers the evidence, and keeps the deadline.
"""

from dataclasses import dataclass
from enum import Enum, auto


class ProbeFinding(Enum):
    """What the latest probe says about a call."""

    EFFECT = auto()
    PART = auto()
    NOTHING = auto()
    UNAVAILABLE = auto()
    """The probe has failed, or has read an object that the call may still be changing. A later one may tell."""
    CANNOT_TELL = auto()
    """There is no probe, or what it finds may not be the call's effect."""


class RecoveryAction(Enum):
    """What the saga does next about a call without a result."""

    ADOPT = auto()
    RESEND = auto()
    WAIT = auto()
    UNDO_PART = auto()
    GIVE_UP = auto()


@dataclass(frozen=True, kw_only=True)
class RecoveryEvidence:
    """All that decides about a call whose latest attempt has no result.

    Attributes:
        finding: What its probe says.
        may_have_effect: Some attempt was not certainly without an effect.
        may_be_hidden: When the probe began, an attempt could still run, land, or be missing from the lookup.
        lacks_result: The probe has found the effect, but nothing that could stand for the call's result.
        has_key: A resend has no second effect.
        is_key_old: The provider may have forgotten that key.
        resumes: A resend adds only what is missing.
        has_undo: The tool can be undone.
        has_attempts_left: ``max_attempts`` allows a resend.
    """

    finding: ProbeFinding
    may_have_effect: bool = True
    may_be_hidden: bool = True
    lacks_result: bool = False
    has_key: bool = False
    is_key_old: bool = False
    resumes: bool = False
    has_undo: bool = False
    has_attempts_left: bool = True

    @property
    def proves_absence(self) -> bool:
        """Whether the attempts so far have no effect, and will have none."""
        return not self.may_have_effect or (self.finding is ProbeFinding.NOTHING and not self.may_be_hidden)


def decide(evidence: RecoveryEvidence) -> RecoveryAction:
    """Apply the table at the top of this module."""
    if evidence.proves_absence:
        return RecoveryAction.RESEND if evidence.has_attempts_left else RecoveryAction.GIVE_UP
    can_resend = evidence.has_key and evidence.has_attempts_left
    if evidence.finding is ProbeFinding.EFFECT:
        can_fetch_result = evidence.lacks_result and can_resend and not evidence.is_key_old
        return RecoveryAction.RESEND if can_fetch_result else RecoveryAction.ADOPT
    if can_resend:
        return _decide_with_key(evidence)
    return _decide_without_key(evidence)


def _decide_with_key(evidence: RecoveryEvidence) -> RecoveryAction:
    if not evidence.is_key_old or evidence.finding is ProbeFinding.NOTHING:
        return RecoveryAction.RESEND
    return RecoveryAction.GIVE_UP if evidence.finding is ProbeFinding.CANNOT_TELL else RecoveryAction.WAIT


def _decide_without_key(evidence: RecoveryEvidence) -> RecoveryAction:
    if evidence.finding is ProbeFinding.CANNOT_TELL:
        return RecoveryAction.GIVE_UP
    if evidence.finding is ProbeFinding.UNAVAILABLE:
        return RecoveryAction.WAIT if evidence.has_attempts_left else RecoveryAction.GIVE_UP
    if evidence.may_be_hidden:
        return RecoveryAction.WAIT

    # A part of the effect exists, and no more of it will land.
    if not evidence.has_attempts_left:
        return RecoveryAction.GIVE_UP
    if evidence.resumes:
        return RecoveryAction.RESEND
    return RecoveryAction.UNDO_PART if evidence.has_undo else RecoveryAction.GIVE_UP

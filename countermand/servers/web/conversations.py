"""Users' conversations, for the page and AG-UI.

Clients choose the names of conversations, but Temporal's ids are shared by all tenants and applications. So the id of
a new conversation is its name and a digest of its owner: no one can take, or race for, the id of another.
"""

import hashlib
import re
from dataclasses import replace

from countermand.agents.conversation.client import Chat
from countermand.cache.values import NAME
from countermand.servers.access.users import MESSAGE_COST, Permission, User, owner_of_session
from countermand.servers.web.site import Call

_LONGEST_NAME = 39
"""What the owner's digest leaves of an id's 64 characters; enough for a UUID."""


async def find(call: Call, name: str, permission: Permission, *, must_exist: bool = False) -> str:
    """The id of the conversation that a user means by a name or an id. It may have no message yet.

    Raises:
        NotFound: It is the id of a conversation beyond the user's reach, or of none although it ``must_exist``.
    """
    session = NAME.validate_python(name)
    owner = await owner_of_session(call.site.client, session)
    # Another user's id is refused also if it is unused: the answer must not tell which conversations they have.
    foreign = re.search(r"\.[0-9a-f]{24}$", session) and not session.endswith(_suffix(call.user))
    if owner is None and not must_exist and not foreign:
        name = name_of(session, call.user)
        session = (name if len(name) <= _LONGEST_NAME else _digest(name)) + _suffix(call.user)
        owner = await owner_of_session(call.site.client, session) or call.user.principal
    call.user.check(permission, owner, f"conversation {name!r}")
    return session


def name_of(session: str, user: User) -> str:
    """The name that a user gave to a conversation."""
    return session.removesuffix(_suffix(user))


async def chat_of(call: Call, name: str) -> Chat:
    """A user's own conversation, to write in; this counts as a message.

    Raises:
        Denied: The conversation is another user's, or the user has sent too many messages.
        SessionClosed: It began with another team.
    """
    chat = replace(call.site.template, session=await find(call, name, Permission.CHAT), tenant=call.user.tenant)
    call.site.door.quotas.spend(call.user, MESSAGE_COST)
    await chat.check_unchanged(name)
    return chat


def _suffix(user: User) -> str:
    return "." + _digest(f"{user.tenant}/{user.name}")


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:24]

"""Joining a conversation: an existing one keeps its model and team, a new one gets those of the server."""

from dataclasses import replace

from countermand.agents.conversation.client import Chat, read_session
from countermand.agents.team.packs import pack_of
from countermand.saga.model.errors import CountermandError


async def join(template: Chat, session: str, team: str | None = None) -> Chat:
    """A client's view of a session.

    Args:
        template: A conversation with the settings of new ones.
        session: The session.
        team: The name of a pack's team, for a new session; None for the server's.

    Raises:
        CountermandError: No pack has the team.
    """
    chat = replace(template, session=session)
    began = await read_session(template.client, session)
    if began is not None:
        return replace(chat, model=began.model, team=began.team)
    if team is None:
        return chat
    teams = pack_of(template.client).teams
    if team not in teams:
        raise CountermandError(f"team {team!r} is unknown: choose one of {', '.join(teams)}")
    return replace(chat, team=teams[team])

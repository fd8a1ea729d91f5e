"""The README's order, and its effects."""

from order_desk.world.control import State

ORDER = "a medium environment in eu-west for ada@example.com at ada.example.dev, two load balancers"


def kinds(state: State) -> list[str]:
    return sorted(effect.kind for effect in state.standing)

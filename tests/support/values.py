"""Values that are hard to record."""


def nested(levels: int) -> object:
    value: object = "x"
    for _ in range(levels):
        value = {"a": value}
    return value


def containing_itself() -> object:
    value: dict[str, object] = {}
    value.update(left=value, right=value)
    return value

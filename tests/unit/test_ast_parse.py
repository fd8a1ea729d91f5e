import ast
import gc
import sys
from concurrent.futures import ThreadPoolExecutor

SOURCE = "\n".join(f"x{number} = [a + b for a in range(10) if (a, b, c)]" for number in range(60))


class Garbage:
    """Lets other threads run when the garbage collector deletes it."""

    def __init__(self) -> None:
        self.cycle = self

    def __del__(self) -> None:
        sum(number for number in range(300))


def parse(_: int) -> int:
    Garbage()
    return len(ast.parse(SOURCE).body)


def test_threads_parse_while_the_garbage_collector_runs() -> None:
    interval, threshold = sys.getswitchinterval(), gc.get_threshold()
    sys.setswitchinterval(1e-5)
    gc.set_threshold(50)
    try:
        with ThreadPoolExecutor(3) as threads:
            assert set(threads.map(parse, range(300))) == {60}
    finally:
        sys.setswitchinterval(interval)
        gc.set_threshold(*threshold)

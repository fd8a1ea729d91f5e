"""The process of a WebAssembly runtime, which runs one Python program and exits as it does (see ``wasm.py``).

It imports nothing of Countermand, so that it starts fast.
"""

import json
import os
import resource
import signal
import sys
import threading
import time
from pathlib import Path

from wasmtime import Engine, ExitTrap, Linker, Module, Store, Trap, WasiConfig, WasmtimeError


def main(module: str, folder: str, limits: dict[str, int], argv: list[str]) -> None:
    """Run Python's compiled module on a folder, which is all that the program sees."""
    for what, most in (
        (resource.RLIMIT_CPU, limits["cpu_seconds"]),
        (resource.RLIMIT_FSIZE, limits["disk"]),
        (resource.RLIMIT_CORE, 0),
    ):
        resource.setrlimit(what, (most, most))
    # The worker kills this process in time, unless it was killed itself.
    signal.alarm(int(limits["seconds"]) + 5)
    threading.Thread(target=limit_writes, args=(limits["disk"],), daemon=True).start()

    engine = Engine()
    linker = Linker(engine)
    linker.define_wasi()
    wasi = WasiConfig()
    wasi.argv = argv
    wasi.preopen_dir(folder, "/")
    wasi.inherit_stdout()
    wasi.inherit_stderr()
    store = Store(engine)
    store.set_limits(memory_size=limits["memory"])
    store.set_wasi(wasi)
    linker.define_module(store, "python", Module.deserialize_file(engine, module))
    try:
        linker.get_default(store, "python")(store)
    except ExitTrap as ended:
        sys.exit(ended.code)
    except (Trap, WasmtimeError) as error:
        # Without the module's own stack, which means nothing to a script's author.
        sys.exit(str(error).rpartition("Caused by:")[2].strip())


def limit_writes(most: int) -> None:
    """End this process when it has written too much. Linux limits only the size of each file."""
    while int(Path("/proc/self/io").read_text("utf-8").split()[3]) <= most:
        time.sleep(0.02)
    os.write(2, f"stopped: it wrote more than {most:,} bytes\n".encode())
    os._exit(1)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], json.loads(sys.argv[3]), sys.argv[4:])

"""The commands at the prompt of ``chat`` that control simulated providers."""

from rich.console import Console

from countermand.agents.team.simulator import Simulator, SimulatorState
from countermand.saga.model.errors import CountermandError


def is_command(text: str) -> bool:
    """Whether a line is for the terminal, not for the agents."""
    return text.startswith("/")


async def run_command(text: str, simulator: Simulator, console: Console) -> None:
    """Run ``/fault``, ``/fault NAME`` or ``/fault off``, and show the state. Raises ``CountermandError``."""
    match text.split():
        case ["/fault", "off"]:
            for fault in (await simulator.read()).faults:
                await simulator.switch(fault.name, on=False)
        case ["/fault", name]:
            await simulator.switch(name, on=True)
        case ["/fault" | "/help"]:
            pass
        case _:
            raise CountermandError(f"unknown command {text[:40]!r}: use /fault, /fault NAME or /fault off")
    state = await simulator.read()
    for fault in state.faults:
        line = f"{'on ' if fault.on else '   '} /fault {fault.name:<5} {fault.label}. {fault.consequence}"
        console.print(line, style="yellow" if fault.on else "dim", soft_wrap=True)
    show_held(state, console)


def show_hint(state: SimulatorState, console: Console) -> None:
    """Invite the user to try the first fault."""
    for fault in state.faults[:1]:
        invitation = f"To see a rollback, type /fault {fault.name} before you confirm."
        console.print(
            f"{invitation} /fault lists all faults, and what the providers hold.", style="dim", soft_wrap=True
        )


def show_held(state: SimulatorState, console: Console) -> None:
    """Show what the providers hold, and which faults are still on."""
    held = ", ".join(f"{kind} {amount}" for kind, amount in state.held.items() if amount)
    faults = ", ".join(fault.name for fault in state.faults if fault.on)
    reminder = f" Faults on: {faults} (/fault off ends them)." if faults else ""
    console.print(f"The providers hold: {held or 'nothing'}.{reminder}", style="dim", soft_wrap=True)

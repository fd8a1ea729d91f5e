"""The tools that every worker serves."""

from countermand.saga.history.restored import AFTER_BACKUP
from countermand.saga.model.toolset import Toolset
from countermand.saga.policy.reservation import reserve_limit
from countermand.tools.builtin.model_budget import extend_model_budget
from countermand.tools.builtin.plan_script import run_plan_script
from countermand.tools.builtin.revoke_transaction import revoke_transaction
from countermand.tools.builtin.run_script import run_script

BUILTIN = Toolset(
    revoke_transaction,
    reserve_limit,
    run_plan_script,
    run_script,
    extend_model_budget,
    recorded={AFTER_BACKUP.name: AFTER_BACKUP}.get,
)

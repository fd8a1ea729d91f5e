# Alert rules for Prometheus. Each worker reports the sweeps that it ran, so only the newest sweep's values are current.
groups:
  - name: countermand
    rules:
      - alert: JanitorLate
        # The metric disappears with the last worker, and a comparison with nothing is never true.
        expr: absent(last_over_time(countermand_last_sweep_seconds[2m]) >= time() - 120)
        for: 1m
        annotations:
          summary: "No sweep for lost sagas for over two minutes: is a worker running? (countermand doctor)"
      - alert: StuckWorkflows
        expr: countermand_stuck_workflows > 0 and on (instance) topk by (namespace) (1, countermand_last_sweep_seconds)
        annotations:
          summary: "Workflows make no progress (countermand saga recover --status)"
      - alert: OpenResiduals
        expr: countermand_open_residuals > 0 and on (instance) topk by (namespace) (1, countermand_last_sweep_seconds)
        annotations:
          summary: "Effects could not be undone and wait for a decision (countermand saga list --state needs_attention)"
      - alert: SlowRollbacks
        expr: countermand_slow_rollbacks > 0 and on (instance) topk by (namespace) (1, countermand_last_sweep_seconds)
        annotations:
          summary: "Rollbacks wait for a provider (countermand saga list --state compensating)"
      - alert: AuditBacklog
        expr: countermand_audit_backlog > 0 and on (instance) topk by (namespace) (1, countermand_last_sweep_seconds)
        for: 2m
        annotations:
          summary: "Entries can't be appended to the audit log (countermand saga recover --status)"
      - alert: FailedUndos
        # A counter's series begins with its first failure, which "increase" does not see. So a new series counts too.
        expr: >-
          sum by (tool) (
            increase(countermand_undos_total{outcome="failed"}[10m]) > 0
            or max_over_time((
              countermand_undos_total{outcome="failed"}
              unless last_over_time(countermand_undos_total{outcome="failed"}[3m] offset 1m)
            )[10m:15s])
          )
        annotations:
          summary: "Undos of {{ $labels.tool }} fail"
      - alert: ManyRollbacks
        expr: >-
          sum(rate(countermand_sagas_total{state!="committed"}[15m])) / sum(rate(countermand_sagas_total[15m])) > 0.2
        annotations:
          summary: "Over 20 % of sagas are rolled back"
      - alert: RunsWait
        expr: countermand_admission_waiting{queue="new"} > 0
        for: 2m
        annotations:
          summary: "Runs have waited for Temporal for two minutes: add workers, or give Temporal more resources"
      - alert: RunsTurnedAway
        expr: increase(countermand_admission_rejections_total[10m]) > 0
        annotations:
          summary: "A process is overloaded, and turns runs away before their first effect"

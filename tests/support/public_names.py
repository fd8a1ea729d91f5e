"""The names that users may import."""

PUBLIC = {
    "countermand": """
        AnswerConflict Call Countermand CountermandError CountermandPlugin CustomerNotice EncryptionError Failed
        FrozenModel IdempotencyError IncompatibleRelease KeepOpenMiddleware Limit Limits Money
        Matches NothingToResume NoticeEffect Overloaded PartlyDone Pending Policy Principal ProbeResult Quantity
        SagaReport SagaRolledBack SagaState Selection Settings SettingsInvalid StepContext ToolRefused
        ToolUnavailable Toolset UndoConflict UndoResult abort_transaction callback_url compensable irreversible
        read_only restorable AccessDenied TenantScope MessageRefused YesNoQuestion
    """,
    "countermand.agents": """
        ModelPrice ModelUnavailable RevocationPreview
        TurnContext TurnMiddleware TurnResult plan_script_tool preview_revocation revoke_transaction run_script
    """,
    "countermand.cache": """
        Cipher ContextCache RedisConnection SessionFeed
    """,
    "countermand.saga": """
        AuditLog CauseKind CompensationStatus Conflict FieldDifference NoTransaction PolicyRefused
        SagaFailed SagaNotFound SagaOptions TemporalUnreachable ToolMissing served_tools workflow_saga
    """,
    "countermand.tools": """
        EffectStatus JsonObject ListedEffect ProbeAnswer Queued ToolDeclarationError call_tool derive_key
    """,
    "countermand.operations": """
        AuditSigner InvalidCompletion NoSuchResidual NotRevocable ResidualAction ResidualDecision ResidualsUnresponsive
        StepCompletion complete decide revocation_lines revoke settled
    """,
    "countermand.telemetry": "TracingPlugin",
    "countermand.tools.providers.aws": """
        AwsAccount LaunchSpec LaunchedInstances TOOLS account_toolset await_load_balancer balance_instances
        find_launch launch launch_instances list_instances read_host_name route_host_name terminate
    """,
    "countermand.tools.providers.mail": "TOOLS MailAccount SentMail account_toolset send send_mail",
    "countermand.tools.providers.stripe": """
        CardPayment ChargeRequest StripeAccount TOOLS account_toolset authorize capture_card_payment find_authorization
        hold_card_payment list_holds release
    """,
    "countermand.testing": """
        CheckFailed FaultSwitch InjectedFault OfflineModel ScriptCall ScriptExpectation ScriptStep ScriptedModel
        DemoApplication SimulatorState acheck check isolated load_model simulator_url temporal_local
        temporal_skipping until writes_in
    """,
}

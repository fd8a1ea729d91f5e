"""Serves AWS's operations: the service is read from the signature, as in a proxy for ``AWS_ENDPOINT_URL``."""

import re
from collections.abc import Callable
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any

from botocore.model import OperationModel
from fastapi import Request, Response
from pydantic import ValidationError

from order_desk.world.fault_injection import answer, as_http
from order_desk.world.faults import Fault
from order_desk.world.idempotency import RATE_LIMITED, RawResponse
from order_desk.world.simulation import Simulation
from order_desk.world.wires.aws import ec2, elbv2, route53
from order_desk.world.wires.aws.models import Aws
from order_desk.world.wires.aws.protocol import AwsFailure, decode, encode, encode_error
from order_desk.world.wires.store import Store

SERVICES = {"ec2": "ec2", "elasticloadbalancing": "elbv2", "route53": "route53"}
"""Botocore's names of the services, by their names in signatures."""

_THROTTLED = {"ec2": "RequestLimitExceeded", "elbv2": "Throttling", "route53": "Throttling"}
_XML = {"Content-Type": "text/xml"}


@dataclass(frozen=True)
class Operation[ParamsT: Aws]:
    """One operation, and the key of the step that calls it."""

    name: str
    params: type[ParamsT]
    run: Callable[[Store, ParamsT], Aws]
    key: Callable[[ParamsT], str] = lambda _: ""

    @property
    def reads(self) -> bool:
        """Whether it only reads."""
        return self.name.partition(".")[2].startswith(("Describe", "List", "Get"))


OPERATIONS: dict[str, Operation[Any]] = {
    operation.name: operation
    for operation in (
        Operation("ec2.RunInstances", ec2.RunInstances, ec2.run_instances, ec2.key_of_launch),
        Operation("ec2.DescribeInstances", ec2.DescribeInstances, ec2.describe_instances),
        Operation("ec2.TerminateInstances", ec2.TerminateInstances, ec2.terminate_instances),
        Operation("elbv2.CreateTargetGroup", elbv2.CreateTargetGroup, elbv2.create_target_group, elbv2.key_of_creation),
        Operation("elbv2.RegisterTargets", elbv2.RegisterTargets, elbv2.register_targets),
        Operation(
            "elbv2.CreateLoadBalancer", elbv2.CreateLoadBalancer, elbv2.create_load_balancer, elbv2.key_of_creation
        ),
        Operation("elbv2.CreateListener", elbv2.CreateListener, elbv2.create_listener),
        Operation("elbv2.DescribeLoadBalancers", elbv2.Describe, elbv2.describe_load_balancers),
        Operation("elbv2.DescribeTargetGroups", elbv2.Describe, elbv2.describe_target_groups),
        Operation("elbv2.DescribeListeners", elbv2.DescribeListeners, elbv2.describe_listeners),
        Operation("elbv2.DescribeTags", elbv2.DescribeTags, elbv2.describe_tags),
        Operation("elbv2.DeleteLoadBalancer", elbv2.DeleteLoadBalancer, elbv2.delete_load_balancer),
        Operation("elbv2.DeleteTargetGroup", elbv2.DeleteTargetGroup, elbv2.delete_target_group),
        Operation(
            "route53.ChangeResourceRecordSets",
            route53.ChangeResourceRecordSets,
            route53.change_record_sets,
            route53.key_of_change,
        ),
        Operation("route53.ListResourceRecordSets", route53.ListRecords, route53.list_record_sets),
        Operation("route53.GetChange", route53.GetChange, route53.get_change),
        Operation("route53.ListHostedZones", route53.ListZones, route53.list_zones),
    )
}


async def handle(simulation: Simulation, request: Request, path: str) -> Response:
    """Handle one request."""
    signed = re.search(r"Credential=[^/,]+/\d{8}/[\w-]+/(\w+)/aws4_request", request.headers.get("Authorization", ""))
    service = SERVICES.get(signed[1] if signed else "")
    if service is None:
        return Response(encode_error("ec2", AwsFailure("AuthFailure", "The request is not signed.")), 401, _XML)
    body = (await request.body()).decode()
    try:
        model, fields = decode(service, request.method, path, request.url.query, body)
        operation = OPERATIONS.get(f"{service}.{model.name}")
        if operation is None:
            return as_http(_error(service, AwsFailure("UnsupportedOperation", f"{model.name} is not simulated.")))
        params = operation.params.model_validate(fields)
    except AwsFailure as failure:
        return as_http(_error(service, failure))
    except ValidationError as error:
        first = error.errors()[0]
        message = f"{'.'.join(map(str, first['loc']))}: {first['msg']}"
        return as_http(_error(service, AwsFailure("ValidationError", message)))
    key = operation.key(params)
    handler = _Handler(simulation, service, model, operation, params, key)
    return await answer(simulation, request, handler, simulation.next_fault(operation.name, key))


@dataclass(frozen=True)
class _Handler:
    """One request."""

    simulation: Simulation
    service: str
    model: OperationModel
    operation: Operation[Any]
    params: Aws
    key: str

    def execute(self, *, stale_s: float = 0) -> RawResponse:
        try:
            with self.simulation.transaction(self.operation.name, self.key) as call:
                output = self.operation.run(Store(call, stale_s), self.params)
        except AwsFailure as failure:
            return _error(self.service, failure)
        fields = output.model_dump(mode="json", by_alias=True, exclude_none=True)
        return RawResponse(status=200, content=encode(self.model, fields), headers=_XML)

    def fail(self, fault: Fault) -> RawResponse:
        if fault.effect == "after":
            self.execute()
        status = fault.response().status
        code = "InternalError" if status >= HTTPStatus.INTERNAL_SERVER_ERROR else "OperationNotPermitted"
        if status in {RATE_LIMITED, HTTPStatus.SERVICE_UNAVAILABLE}:
            code = _THROTTLED[self.service]
        return _error(self.service, AwsFailure(code, f"{HTTPStatus(status).phrase}.", status=status))


def _error(service: str, failure: AwsFailure) -> RawResponse:
    return RawResponse(status=failure.status, content=encode_error(service, failure), headers=_XML)

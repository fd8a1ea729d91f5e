"""AWS's protocols, driven by botocore's service models: ``ec2`` and ``query`` (forms), and ``rest-xml``.

The models name every field of a request and of a response on the wire, so a request that AWS would not understand is
not understood here either. Source: https://smithy.io/2.0/aws/protocols/index.html.
"""

import re
from collections.abc import Iterable, Mapping
from functools import cache
from typing import cast
from urllib.parse import parse_qsl
from xml.etree import ElementTree as ET

from botocore.model import ListShape, OperationModel, ServiceModel, Shape, StructureShape
from botocore.session import get_session
from pydantic import JsonValue

Fields = dict[str, JsonValue]


class AwsFailure(Exception):
    """A request that fails, with its HTTP status and error code."""

    def __init__(self, code: str, message: str, *, status: int = 400) -> None:
        super().__init__(message)
        self.code = code
        self.status = status


@cache
def service_model(name: str) -> ServiceModel:
    """Botocore's model of a service."""
    return get_session().get_service_model(name)


def decode(service: str, method: str, path: str, query: str, body: str) -> tuple[OperationModel, Fields]:
    """The operation that a request calls, and its parameters as the SDK's user passed them.

    Raises:
        AwsFailure: The operation or a parameter is unknown.
    """
    model = service_model(service)
    if model.protocol == "rest-xml":
        return _decode_rest(model, method, path, query, body)
    form = dict(parse_qsl(body, keep_blank_values=True))
    action, version = form.pop("Action", ""), form.pop("Version", "")
    if action not in model.operation_names or version != model.api_version:
        raise AwsFailure("InvalidAction", f"The action {action} is not valid for this web service.")
    operation = model.operation_model(action)
    if operation.input_shape is None:
        return operation, {}
    fields = _from_form(operation.input_shape, form, "", ec2=model.protocol == "ec2")
    if form:
        raise AwsFailure("UnknownParameter", f"The parameter {min(form)} is not recognized")
    return operation, cast("Fields", fields)


def encode(operation: OperationModel, fields: Fields) -> str:
    """A response in the operation's protocol."""
    root = ET.Element(f"{operation.name}Response")
    shape = operation.output_shape
    if shape is not None:
        wrapper = shape.serialization.get("resultWrapper")
        _to_xml(shape, fields, ET.SubElement(root, wrapper) if wrapper else root)
    return ET.tostring(root, encoding="unicode")


def encode_error(service: str, failure: AwsFailure) -> str:
    """An error in the service's protocol."""
    ec2 = service_model(service).protocol == "ec2"
    root = ET.Element("Response" if ec2 else "ErrorResponse")
    error = ET.SubElement(ET.SubElement(root, "Errors") if ec2 else root, "Error")
    ET.SubElement(error, "Code").text = failure.code
    ET.SubElement(error, "Message").text = str(failure)
    ET.SubElement(root, "RequestID" if ec2 else "RequestId").text = "00000000-0000-0000-0000-000000000000"
    return ET.tostring(root, encoding="unicode")


def _decode_rest(model: ServiceModel, method: str, path: str, query: str, body: str) -> tuple[OperationModel, Fields]:
    for name in model.operation_names:
        operation = model.operation_model(name)
        route = re.sub(r"\{(\w+)\}", r"(?P<\1>[^/]+)", str(operation.http["requestUri"]).rstrip("/"))
        match = re.fullmatch(route, path.rstrip("/"))
        if match and operation.http["method"] == method:
            break
    else:
        raise AwsFailure("InvalidAction", f"{method} {path} is not an operation", status=404)
    sent = {**match.groupdict(), **dict(parse_qsl(query))}
    # Only a simulator's client sends this XML, and expat resolves no external entities.
    root = ET.fromstring(body) if body else ET.Element("None")  # noqa: S314
    fields: Fields = {}
    for member, shape in _members(operation.input_shape).items():
        wire_name = shape.serialization.get("name", member)
        if shape.serialization.get("location") in {"uri", "querystring"}:
            if wire_name in sent:
                fields[member] = sent[wire_name]
        elif (node := _child(root, wire_name)) is not None:
            fields[member] = _from_xml(shape, node)
    return operation, fields


def _members(shape: Shape | None) -> Mapping[str, Shape]:
    return shape.members if isinstance(shape, StructureShape) else {}


def _from_form(shape: Shape, form: dict[str, str], prefix: str, *, ec2: bool) -> JsonValue:
    """Take a value out of a form; None if it was not sent."""
    if isinstance(shape, StructureShape):
        members = {
            name: value
            for name, member in shape.members.items()
            if (value := _from_form(member, form, f"{prefix}{_form_name(member, name, ec2=ec2)}", ec2=ec2)) is not None
        }
        return cast("Fields", members) or None if prefix else cast("Fields", members)
    if isinstance(shape, ListShape):
        item = (
            ""
            if ec2 or shape.serialization.get("flattened")
            else f".{shape.member.serialization.get('name', 'member')}"
        )
        values: list[JsonValue] = []
        while True:
            at = f"{prefix}{item}.{len(values) + 1}"
            value = _from_form(
                shape.member, form, f"{at}." if isinstance(shape.member, StructureShape) else at, ec2=ec2
            )
            if value is None:
                return values or None
            values.append(value)
    return form.pop(prefix, None)


def _form_name(shape: Shape, member: str, *, ec2: bool) -> str:
    """A parameter's name; nested fields follow a dot."""
    name = str(shape.serialization.get("name", member))
    if ec2:
        name = str(shape.serialization.get("queryName", name[0].upper() + name[1:] if name != member else member))
    return f"{name}." if isinstance(shape, StructureShape) else name


def _from_xml(shape: Shape, node: ET.Element) -> JsonValue:
    if isinstance(shape, ListShape):
        return [_from_xml(shape.member, item) for item in node]
    if isinstance(shape, StructureShape):
        return {
            name: _from_xml(member, child)
            for name, member in shape.members.items()
            if (child := _child(node, member.serialization.get("name", name))) is not None
        }
    return node.text or ""


def _child(node: ET.Element, name: str) -> ET.Element | None:
    """The child with that name, in any namespace."""
    return next((child for child in node if child.tag.rpartition("}")[2] == name), None)


def _to_xml(shape: Shape, value: JsonValue, node: ET.Element) -> None:
    if isinstance(shape, StructureShape) and isinstance(value, dict):
        for name, member in shape.members.items():
            if (field := value.get(name)) is not None:
                _to_xml(member, field, ET.SubElement(node, member.serialization.get("name", name)))
    elif isinstance(shape, ListShape) and isinstance(value, list):
        for item in cast("Iterable[JsonValue]", value):
            _to_xml(shape.member, item, ET.SubElement(node, shape.member.serialization.get("name", "member")))
    else:
        node.text = str(value).lower() if isinstance(value, bool) else str(value)

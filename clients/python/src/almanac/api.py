"""The messages, enum values and services of the protobuf package almanac.v1.

The classes are built from descriptors in a private pool. They therefore work with any protobuf
runtime, and do not clash with code that an application generates from the same files.
"""

from collections.abc import Iterator
from importlib import resources

from google.protobuf import descriptor_pb2, descriptor_pool
from google.protobuf.message_factory import GetMessageClass

from almanac._method import Method, StreamMethod


def _definitions() -> Iterator[tuple[str, object]]:
    pool = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(descriptor_pb2.DESCRIPTOR.serialized_pb)
    descriptors = resources.files("almanac").joinpath("api.binpb").read_bytes()
    for source in descriptor_pb2.FileDescriptorSet.FromString(descriptors).file:
        file = pool.AddSerializedFile(source.SerializeToString())
        for name, message in file.message_types_by_name.items():
            yield name, GetMessageClass(message)
        for enum in file.enum_types_by_name.values():
            yield from ((value.name, value.number) for value in enum.values)
        for service in source.service:
            methods = {
                method.name: (StreamMethod if method.server_streaming else Method)(
                    f"/{source.package}.{service.name}/{method.name}",
                    GetMessageClass(pool.FindMessageTypeByName(method.input_type.lstrip("."))),
                    GetMessageClass(pool.FindMessageTypeByName(method.output_type.lstrip("."))),
                )
                for method in service.method
                if not method.client_streaming
            }
            yield service.name, type(service.name, (), methods)


globals().update(_definitions())

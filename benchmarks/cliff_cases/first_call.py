"""Makes one call, and prints its answer and the peak of the memory in bytes. It imports only what the call needs.

``first_call.py blocking|grpc DIRECTORY ADDRESS KEY``
"""

# ruff: noqa: PLC0415 - the imports are what is measured

import json
import sys
from pathlib import Path

TIMEOUT = 30.0


def with_rpcnet(_: Path, address: str, key: str) -> str:
    import rpcnet
    from rpcnet.ext.sync import connect_cluster

    @rpcnet.service
    class Store:
        @rpcnet.rpc(idempotent=True)
        def get(self, key: str, version: int) -> str:
            raise NotImplementedError

    with connect_cluster([address]) as cluster:
        return cluster.stub(Store, timeout=TIMEOUT).get(key, 1)


def with_grpc(directory: Path, address: str, key: str) -> str:
    import grpc
    from google.protobuf import descriptor_pb2, message_factory

    file = descriptor_pb2.FileDescriptorProto(name="store.proto", syntax="proto3")
    fields = file.message_type.add(name="Key").field
    fields.add(name="key", number=1, type="TYPE_STRING")
    fields.add(name="version", number=2, type="TYPE_INT64")
    file.message_type.add(name="Value").field.add(name="value", number=1, type="TYPE_STRING")
    classes = message_factory.GetMessages([file])
    files = [(directory / name).read_bytes() for name in ("ca.pem", "client.key", "client.pem")]
    with grpc.secure_channel(address, grpc.ssl_channel_credentials(*files)) as channel:
        get = channel.unary_unary("/Store/get", classes["Key"].SerializeToString, classes["Value"].FromString)
        return get(classes["Key"](key=key, version=1), timeout=TIMEOUT).value


def peak_bytes() -> int:
    if sys.platform == "linux":  # where getrusage includes the peak of the parent
        return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) * 1024
    import resource

    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


if __name__ == "__main__":
    name, directory, address, key = sys.argv[1:]
    answer = (with_grpc if name == "grpc" else with_rpcnet)(Path(directory), address, key)
    print(json.dumps([answer, peak_bytes()]))

"""Messages of proto-plus, which takes their package from their module."""

import proto

__protobuf__ = proto.module(package="plus", manifest={"Page", "Query"})


class Page(proto.Message):
    size = proto.Field(proto.INT32, number=1)


class Query(proto.Message):
    id = proto.Field(proto.INT32, number=1, oneof="target")
    older_than = proto.Field(proto.INT32, number=20, oneof="target")
    page = proto.Field(Page, number=21)

"""The RPCs that the client calls."""

from google.protobuf.empty_pb2 import Empty

from ._proto import kv_pb2
from ._runtime import Method

GET = Method("/nomad.v1.Kv/Get", kv_pb2.GetRequest, kv_pb2.GetResponse)
PUT = Method("/nomad.v1.Kv/Put", kv_pb2.PutRequest, kv_pb2.PutResponse)
DELETE = Method("/nomad.v1.Kv/Delete", kv_pb2.DeleteRequest, kv_pb2.DeleteResponse)
INCR = Method("/nomad.v1.Kv/Incr", kv_pb2.IncrRequest, kv_pb2.IncrResponse)
TXN = Method("/nomad.v1.Kv/Txn", kv_pb2.TxnRequest, kv_pb2.TxnResponse)
SNAPSHOT = Method("/nomad.v1.Kv/Snapshot", kv_pb2.SnapshotRequest, kv_pb2.SnapshotResponse)
RANGE = Method("/nomad.v1.Kv/Range", kv_pb2.RangeRequest, kv_pb2.RangeResponse)
QUERY = Method("/nomad.v1.Kv/Query", kv_pb2.QueryRequest, kv_pb2.QueryResponse)
GRAPH_WRITE = Method("/nomad.v1.Kv/GraphWrite", kv_pb2.GraphWriteRequest, kv_pb2.GraphWriteResponse)
CHANGES = Method("/nomad.v1.Kv/Changes", kv_pb2.ChangesRequest, kv_pb2.ChangesResponse)
GATEWAYS = Method("/nomad.v1.Kv/Gateways", kv_pb2.GatewaysRequest, kv_pb2.GatewaysResponse)

# A liveness probe needs no field of either message.
HEALTH_CHECK = Method("/grpc.health.v1.Health/Check", Empty, Empty)

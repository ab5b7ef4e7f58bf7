"""The RPCs that the client calls."""

from google.protobuf.empty_pb2 import Empty

from ._proto import collections_pb2, coordination_pb2, kv_pb2, pubsub_pb2
from ._runtime import Method

GET = Method("/nomad.v1.Kv/Get", kv_pb2.GetRequest, kv_pb2.GetResponse)
PUT = Method("/nomad.v1.Kv/Put", kv_pb2.PutRequest, kv_pb2.PutResponse)
DELETE = Method("/nomad.v1.Kv/Delete", kv_pb2.DeleteRequest, kv_pb2.DeleteResponse)
INCR = Method("/nomad.v1.Kv/Incr", kv_pb2.IncrRequest, kv_pb2.IncrResponse)
ADD = Method("/nomad.v1.Kv/Add", kv_pb2.AddRequest, kv_pb2.IncrResponse)
TXN = Method("/nomad.v1.Kv/Txn", kv_pb2.TxnRequest, kv_pb2.TxnResponse)
SNAPSHOT = Method("/nomad.v1.Kv/Snapshot", kv_pb2.SnapshotRequest, kv_pb2.SnapshotResponse)
RANGE = Method("/nomad.v1.Kv/Range", kv_pb2.RangeRequest, kv_pb2.RangeResponse)
QUERY = Method("/nomad.v1.Kv/Query", kv_pb2.QueryRequest, kv_pb2.QueryResponse)
GRAPH_WRITE = Method("/nomad.v1.Kv/GraphWrite", kv_pb2.GraphWriteRequest, kv_pb2.GraphWriteResponse)
CHANGES = Method("/nomad.v1.Kv/Changes", kv_pb2.ChangesRequest, kv_pb2.ChangesResponse)
CREATE_FEED = Method("/nomad.v1.Kv/CreateFeed", kv_pb2.CreateFeedRequest, kv_pb2.Feed)
LIST_FEEDS = Method("/nomad.v1.Kv/ListFeeds", kv_pb2.ListFeedsRequest, kv_pb2.ListFeedsResponse)
DELETE_FEED = Method("/nomad.v1.Kv/DeleteFeed", kv_pb2.DeleteFeedRequest, kv_pb2.DeleteFeedResponse)
FOLLOW_FEED = Method("/nomad.v1.Kv/FollowFeed", kv_pb2.FollowFeedRequest, kv_pb2.FeedBatch)
GATEWAYS = Method("/nomad.v1.Kv/Gateways", kv_pb2.GatewaysRequest, kv_pb2.GatewaysResponse)
GET_MANY = Method("/nomad.v1.Kv/GetMany", kv_pb2.GetManyRequest, kv_pb2.GetManyResponse)
EXPIRE = Method("/nomad.v1.Kv/Expire", kv_pb2.ExpireRequest, kv_pb2.ExpireResponse)
BATCH = Method("/nomad.v1.Kv/Batch", kv_pb2.BatchRequest, kv_pb2.BatchResponse)
COUNT = Method("/nomad.v1.Kv/Count", kv_pb2.CountRequest, kv_pb2.CountResponse)
DELETE_PREFIX = Method("/nomad.v1.Kv/DeletePrefix", kv_pb2.DeletePrefixRequest, kv_pb2.DeletePrefixResponse)

UPDATE = Method(
    "/nomad.v1.Collections/Update", collections_pb2.CollectionUpdateRequest, collections_pb2.CollectionUpdateResponse
)
READ = Method(
    "/nomad.v1.Collections/Read", collections_pb2.CollectionReadRequest, collections_pb2.CollectionReadResponse
)

PUBLISH = Method("/nomad.v1.PubSub/Publish", pubsub_pb2.PublishRequest, pubsub_pb2.PublishResponse)
SUBSCRIBE = Method("/nomad.v1.PubSub/Subscribe", pubsub_pb2.SubscribeRequest, pubsub_pb2.SubscribeResponse)

ACQUIRE_LOCK = Method(
    "/nomad.v1.Coordination/AcquireLock", coordination_pb2.AcquireLockRequest, coordination_pb2.LockResponse
)
RENEW_LOCK = Method(
    "/nomad.v1.Coordination/RenewLock", coordination_pb2.RenewLockRequest, coordination_pb2.LockResponse
)
RELEASE_LOCK = Method(
    "/nomad.v1.Coordination/ReleaseLock", coordination_pb2.ReleaseLockRequest, coordination_pb2.ReleaseLockResponse
)
GET_LOCK = Method("/nomad.v1.Coordination/GetLock", coordination_pb2.GetLockRequest, coordination_pb2.LockResponse)
OBSERVE_LOCK = Method(
    "/nomad.v1.Coordination/ObserveLock", coordination_pb2.GetLockRequest, coordination_pb2.LockResponse
)
REGISTER = Method(
    "/nomad.v1.Coordination/Register", coordination_pb2.RegisterRequest, coordination_pb2.RegisterResponse
)
DEREGISTER = Method(
    "/nomad.v1.Coordination/Deregister", coordination_pb2.DeregisterRequest, coordination_pb2.DeregisterResponse
)

# A liveness probe needs no field of either message.
HEALTH_CHECK = Method("/grpc.health.v1.Health/Check", Empty, Empty)

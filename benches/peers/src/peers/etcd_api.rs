//! The messages and fields of etcd's gRPC API that the benchmark uses, with the tags of `etcdserverpb/rpc.proto`.

use prost::Message;

#[derive(Message)]
pub struct PutRequest {
    #[prost(string, tag = 1)]
    pub key: String,
    #[prost(bytes = "vec", tag = 2)]
    pub value: Vec<u8>,
}

#[derive(Message)]
pub struct RangeRequest {
    #[prost(string, tag = 1)]
    pub key: String,
}

#[derive(Message)]
pub struct RangeResponse {
    #[prost(message, repeated, tag = 2)]
    pub kvs: Vec<KeyValue>,
}

#[derive(Message)]
pub struct KeyValue {
    #[prost(bytes = "vec", tag = 5)]
    pub value: Vec<u8>,
}

#[derive(Message)]
pub struct TxnRequest {
    #[prost(message, repeated, tag = 2)]
    pub success: Vec<RequestOp>,
}

#[derive(Message)]
pub struct RequestOp {
    #[prost(message, optional, tag = 2)]
    pub request_put: Option<PutRequest>,
}

#[derive(Message)]
pub struct StatusResponse {
    #[prost(message, optional, tag = 1)]
    pub header: Option<ResponseHeader>,
    #[prost(string, tag = 2)]
    pub version: String,
    #[prost(uint64, tag = 4)]
    pub leader: u64,
}

#[derive(Message)]
pub struct ResponseHeader {
    #[prost(uint64, tag = 2)]
    pub member_id: u64,
}

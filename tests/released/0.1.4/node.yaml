# `rivven-cluster check` prints all keys with their values.
cluster:
  node_id: 1
  bind_address: "127.0.0.1:19391"
  advertise_address: "127.0.0.1:19391"
  data_dir: data
  tls: { ca: ca.pem, cert: node.pem, key: node.key }
  raft:
    peers: []
  gossip:
    bind_port: 20391
  partitioning: # enables partitions, even without any keys
# rivven: enrolled. Keep this line: without its data, this node must not found another cluster.

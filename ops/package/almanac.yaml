# The keys are the flags of `almanac start`; see `almanac start --help`.
data-dir: /var/lib/almanac

# Without `join`, the node forms a cluster by itself when it first starts. For a cluster of several
# machines, set these before the first start, and install certificates in /var/lib/almanac/certs.
#listen: 0.0.0.0:7400
#peer: 0.0.0.0:7401
#http: 0.0.0.0:7402
#advertise: node1.example.com:7400
#advertise-peer: node1.example.com:7401
#join: [node1.example.com:7401, node2.example.com:7401, node3.example.com:7401]

# The number of nodes. Before you lower it, decommission the nodes with the highest numbers:
# see docs/operating/helm.md.
replicas: 3

image:
  repository: "" # required
  tag: "" # the default is the chart's version
  pullPolicy: IfNotPresent
  pullSecrets: [] # such as [{name: registry}]

tls:
  # Required: cert-manager, secrets or none. With none, every client that can connect has full access.
  source: ""
  # With cert-manager, the chart creates a CA unless you name an issuer. That issuer must serve only
  # this cluster, and must put ca.crt into its secrets.
  issuerRef: {} # such as {kind: Issuer, name: almanac}
  # The secrets, each with ca.crt, tls.crt and tls.key. NAME is the name of the StatefulSet.
  nodeSecret: "" # the default is NAME-node
  rootSecret: "" # the default is NAME-root
  metricsSecret: "" # of the user prometheus, for the ServiceMonitor; the default is NAME-prometheus
  relaySecret: "" # of the user relay, for the outbox; the default is NAME-relay
  # Further DNS names for the certificate that cert-manager issues to the nodes.
  extraNames: []

# Kubernetes does not let you change these after the installation.
storage:
  size: 20Gi
  className: "" # the default is the cluster's default class

# A node's memory budget is three quarters of the limit, up to 2GiB. For more, also set config.memory.
resources:
  requests: {cpu: 500m, memory: 2Gi}
  limits: {memory: 2Gi}

# Node settings, named as the flags of `almanac start`, such as {memory: 6GiB, log-format: json}.
config: {}
# Further environment variables of the nodes.
env: []
# A volume with the PEM certificates of private CAs, for push targets, S3 and trace collectors. They
# are trusted in addition to the public CAs, but cannot authenticate users or nodes.
trustedCAs: {} # such as {configMap: {name: company-ca}} or {secret: {secretName: company-ca}}

zones:
  # Whether a pod may start in a zone that already has more than its share: ScheduleAnyway or DoNotSchedule.
  whenUnsatisfiable: ScheduleAnyway
  # Tells each node its zone, so that the replicas of a range are in different zones. Pods must get the
  # label topology.kubernetes.io/zone from their machines, which is the default from Kubernetes 1.35.
  locality: false

# Never runs two nodes on one machine. Turn it off to try the chart on a single machine.
oneNodePerMachine: true
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

clusterDomain: cluster.local

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}

backup:
  enabled: false
  # Set this to run `almanac backup run`: see docs/operating/backup-and-restore.md.
  every: "" # such as 5m
  # Further flags of that command, such as [--keep-hourly=7d].
  args: []
  # Set one of these: an S3 location, or the name of an existing PersistentVolumeClaim.
  s3: "" # such as s3://BUCKET/PREFIX
  volumeClaim: ""
  keep: 30d
  # A secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID.
  envSecret: ""
  # A secret whose key backup.key encrypts the backups.
  keySecret: ""
  # An existing service account, for S3 locations that end in ?credentials=machine.
  serviceAccountName: ""
  # Without `every`, a CronJob takes backups on this schedule, and stops one that exceeds the deadline.
  schedule: "0 3 * * *"
  deadlineSeconds: 43200
  resources:
    requests: {cpu: 100m, memory: 256Mi}

# Relays the outbox of a PostgreSQL database: see docs/operating/outbox.md.
outbox:
  enabled: false
  replicas: 1
  # Required: a secret whose keys become environment variables, such as DATABASE_URL or PGPASSWORD.
  envSecret: ""
  # How long PostgreSQL keeps applied rows for a replay after a restore. With 0s, it keeps none.
  keepApplied: 1d
  # Further flags of `almanac outbox relay`, such as [--keyspace=outbox]. Use a keyspace with --history auto.
  args: []
  resources:
    requests: {cpu: 100m, memory: 256Mi}

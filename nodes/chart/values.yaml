# docs/operations/kubernetes.md explains these values.

image:
  repository: aegis-cluster # build it from nodes/Dockerfile, and push it to your registry
  tag: "" # in quotes, or YAML reads 1.10 as 1.1; default: the chart's appVersion
  pullPolicy: IfNotPresent
  pullSecrets: [] # names

# Change it with `helm upgrade`, which decommissions nodes before it removes their pods.
replicas: 3
fullnameOverride: ""
clusterDomain: cluster.local

# The cluster's secret. Default: a random one, which upgrades keep.
secret: ""
# Or the name of your own Secret, with the key `secret`.
existingSecret: ""
# Whether a Job runs `aegis cluster init`. auto: only to complete an installation.
init: auto
# Whether a Job decommissions the pods that an upgrade or a rollback would remove.
decommissionOnScaleDown: true
# False: fail instead of generating a secret or an authority, which Argo CD would do at every sync.
generateSecrets: true

# Keys of `[node]`, such as `election_timeout: 2s`.
settings: {}
extraEnv: []

# Caches and shards follow the limits.
resources:
  requests: {cpu: 500m, memory: 1Gi}
  limits: {memory: 1Gi}

# Kubernetes lets no upgrade change these.
storage:
  size: 20Gi
  className: "" # default: the cluster's

spread:
  zones: preferred # or required, or none
  machines: preferred
  # Read each pod's zone from its Node, with a ClusterRole. Not needed where pods have their zone as a label.
  readZoneFromNode: false
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
podLabels: {}
podAnnotations: {}
serviceAccount:
  annotations: {} # of nodes and backups, as for a cloud role

disruptionBudget: true
# Clients may try a restarted pod's old address for a minute: DNS caches it for 30 s, and librdkafka
# waits as long for a connection. The pod must not lead in that time, which `leader_return` also ensures.
minReadySeconds: 60

# Set a key to "" to remove it, as OpenShift requires for the ids.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

# For Kafka and HTTP. Default: a certificate from an authority that the chart creates.
tls:
  existingSecret: "" # with tls.crt, tls.key and ca.crt, as cert-manager writes it
  extraNames: []

kafka:
  enabled: true # at port 9092, with SASL_SSL
  external:
    enabled: false
    type: NodePort # or LoadBalancer; each pod gets a Service
    host: "" # what clients are told; {n} stands for the pod's number
    firstNodePort: 31090 # pod n has this port plus n
    port: 9094 # of each LoadBalancer
    annotations: {} # {n} works here too
    loadBalancerSourceRanges: []

dashboard:
  enabled: false # with the HTTP API, at port 8081, for users who log in
  publicUrl: "" # behind an Ingress

# These need the Prometheus Operator. With either, port 9100 also shows topics and consumers.
prometheus:
  podMonitor: false
  rules: false
  labels: {} # by which your Prometheus selects them

# For tiered topics. Never change the place without copying its objects.
remoteStorage:
  place: "" # such as s3://bucket/path
  envSecret: "" # a Secret with AWS_ACCESS_KEY_ID and the like

backup:
  enabled: false
  schedule: "0 3 * * *"
  place: "" # such as s3://bucket/path
  existingClaim: "" # or a volume
  envSecret: "" # a Secret with AWS_ACCESS_KEY_ID and the like
  verify: true # read all backups before older ones are pruned
  keep: 14
  maxAgeHours: 26 # for the alert

# For the pods that initialize, decommission, back up and test.
jobs:
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 512Mi}
  podAnnotations: {}

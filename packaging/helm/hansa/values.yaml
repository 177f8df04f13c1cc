# One release is one machine of a federation: a hub or a node, such as a fleet's helper. Or it is a set of gateways.
role: hub # or "node" or "gateway"
image: hansa:0.9.0
env: {} # environment variables, such as https_proxy and no_proxy
secret: "" # an existing Secret whose keys become environment variables, such as PGPASSWORD or AWS_ACCESS_KEY_ID
serviceAccount: "" # an existing ServiceAccount, such as one that is bound to an IAM role for S3

# Hub only. Gateways use `service` and `ingress` too, with the `address` at which devices reach them: "https://devices.example.org".
federation: hansa # the federation's name, set on first start
operator: operator # the operator's name, set on first start
address: "" # where nodes reach it, such as "hub.example.org:7400" or "wss://hansa.example.org/hansa"; goes into invitations
service: ClusterIP # or "LoadBalancer"
ingress: # for a wss:// address
  enabled: false # create an Ingress for the address's host and path
  className: ""
  annotations: {}
  tlsSecret: "" # an existing TLS Secret for that host
  trustedProxies: [] # the ingress controller's addresses or networks, whose X-Forwarded-For is believed
  keepalive: 10s # ping interval of an idle tunnel

# Node only: the Secret with the invitation under the key "token", and the PersistentVolumeClaim with its data.
invitation: ""
data: ""
sharedMemory: 2Gi # a node's /dev/shm, for the workers of a PyTorch DataLoader; what they use counts as the pod's memory
runtimeClass: "" # an existing RuntimeClass, such as "nvidia" where NVIDIA's container runtime is not the default

# Gateways only. Each replica is a node of its own, so `invitation` has the keys "token-0", "token-1" and so on.
gateway:
  replicas: 2
  tokenSecret: "" # an existing Secret with the secret of admission tokens under the key "secret"
  settings: {} # other keys of [gateway], such as allowed_origins

# The text of hub.toml or node.toml. For a node, start from the example in docs/deploy/policy.md.
# Variables override its ports, its log format, and what the values above set.
settings: ""

nodeSelector: {} # the labels of the machines on which the pod may run, such as those of a pool with GPUs
tolerations: [] # for the taints of those machines

storage: 20Gi # for keys, state, results and messages in flight
resources:
  requests: {cpu: 500m, memory: 1Gi}
  limits: {memory: 4Gi} # for a GPU, add nvidia.com/gpu: 1, which a node then offers to its runs

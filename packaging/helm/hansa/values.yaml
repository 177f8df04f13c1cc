# One release is one machine of a federation: a hub, or the node of a party.
role: hub # or "node"
image: hansa:0.4.0
env: {} # environment variables, such as https_proxy and no_proxy
secret: "" # an existing Secret whose keys become environment variables, such as PGPASSWORD or AWS_ACCESS_KEY_ID
serviceAccount: "" # an existing ServiceAccount, such as one that is bound to an IAM role for S3

# Hub only.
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

# The rest of hub.toml or node.toml, tables included. For a node, start from the template in docs/settings.md.
settings: ""

storage: 20Gi # for keys, state, results and messages in flight
resources:
  requests: {cpu: 500m, memory: 1Gi}
  limits: {memory: 4Gi}

# Three members on one machine. README.md starts them.
name: raftmap

x-container: &container
  image: raftmap
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-member: &member
  <<: *container
  restart: unless-stopped
  # The map's quota is derived from this.
  mem_limit: 2g
  healthcheck:
    test: [CMD, raftmap, status, --ready, --servers, "127.0.0.1:7001"]
    interval: 10s
    timeout: 8s

x-members: &members node-1:7001,node-2:7001,node-3:7001

# A profile keeps a service out of `docker compose up`.
x-operator: &operator
  <<: *container
  profiles: [tools]
  environment:
    RAFTMAP_SERVERS: *members
  volumes: ["operator:/etc/raftmap/identity:ro"]
  # For `backup --out -`.
  tmpfs: [/tmp]

services:
  node-1:
    <<: *member
    environment:
      RAFTMAP_ID: "1"
      RAFTMAP_ADVERTISE: node-1:7001
      RAFTMAP_JOIN: *members
    volumes: ["data-1:/var/lib/raftmap", "identity-1:/etc/raftmap/identity:ro"]
    ports: ["127.0.0.1:7081:7080"]

  node-2:
    <<: *member
    environment:
      RAFTMAP_ID: "2"
      RAFTMAP_ADVERTISE: node-2:7001
      RAFTMAP_JOIN: *members
    volumes: ["data-2:/var/lib/raftmap", "identity-2:/etc/raftmap/identity:ro"]
    ports: ["127.0.0.1:7082:7080"]

  node-3:
    <<: *member
    environment:
      RAFTMAP_ID: "3"
      RAFTMAP_ADVERTISE: node-3:7001
      RAFTMAP_JOIN: *members
    volumes: ["data-3:/var/lib/raftmap", "identity-3:/etc/raftmap/identity:ro"]
    ports: ["127.0.0.1:7083:7080"]

  # Creates the CA and the identities that are missing. Only this service mounts the CA's key.
  certificates:
    <<: *container
    profiles: [tools]
    # New volumes belong to root.
    user: "0:0"
    cap_add: [CHOWN, DAC_OVERRIDE]
    network_mode: none
    entrypoint:
      - sh
      - -ec
      - |
        cd /secrets
        [ -e cluster/ca.pem ] || raftmap cert new-cluster --out cluster
        for id in 1 2 3; do
          [ -e node-$$id/cert.pem ] || raftmap cert node --cluster cluster --id $$id --out node-$$id
        done
        [ -e operator/cert.pem ] || raftmap cert client --cluster cluster --name operator --out operator
        chown -R 10001:10001 node-* operator
    volumes:
      - authority:/secrets/cluster
      - identity-1:/secrets/node-1
      - identity-2:/secrets/node-2
      - identity-3:/secrets/node-3
      - operator:/secrets/operator

  # Run once, by hand: at every start, it would bootstrap a second cluster if the volumes were missing.
  init:
    <<: *operator
    command: [init, --peers, "1=node-1:7001,2=node-2:7001,3=node-3:7001"]

  client:
    <<: *operator
    command: [status]

volumes:
  authority:
  operator:
  identity-1:
  identity-2:
  identity-3:
  data-1:
  data-2:
  data-3:

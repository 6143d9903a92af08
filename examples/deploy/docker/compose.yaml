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
  # A map that outgrows this memory goes on in tables. Its quota follows the size of the disk.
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
  volumes: ["authority:/etc/raftmap/identity:ro"]
  # For `backup --out -`.
  tmpfs: [/tmp]

services:
  node-1:
    <<: *member
    environment:
      RAFTMAP_ID: "1"
      RAFTMAP_ADVERTISE: node-1:7001
      RAFTMAP_JOIN: *members
    volumes: ["data-1:/var/lib/raftmap", "authority:/etc/raftmap/identity:ro"]
    ports: ["127.0.0.1:7081:7080"]

  node-2:
    <<: *member
    environment:
      RAFTMAP_ID: "2"
      RAFTMAP_ADVERTISE: node-2:7001
      RAFTMAP_JOIN: *members
    volumes: ["data-2:/var/lib/raftmap", "authority:/etc/raftmap/identity:ro"]
    ports: ["127.0.0.1:7082:7080"]

  node-3:
    <<: *member
    environment:
      RAFTMAP_ID: "3"
      RAFTMAP_ADVERTISE: node-3:7001
      RAFTMAP_JOIN: *members
    volumes: ["data-3:/var/lib/raftmap", "authority:/etc/raftmap/identity:ro"]
    ports: ["127.0.0.1:7083:7080"]

  # Creates the cluster's secret, unless it exists.
  secret:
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
        [ -e /secret/ca.pem ] || raftmap cert new-cluster --out /secret
        chown -R 10001:10001 /secret
    volumes: ["authority:/secret"]

  # Run once, by hand: at every start, it would bootstrap a second cluster if the volumes were missing.
  init:
    <<: *operator
    command: [init, --peers, "1=node-1:7001,2=node-2:7001,3=node-3:7001"]

  client:
    <<: *operator
    command: [status]

volumes:
  # The secret, which is the cluster's certificate authority.
  authority:
  data-1:
  data-2:
  data-3:

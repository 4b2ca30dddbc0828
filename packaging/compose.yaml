# Three nodes on one machine. docs/cluster/install.md shows how to start them.
name: folkmoot

x-node: &node
  image: localhost/folkmoot:0.6.0
  pull_policy: never
  environment:
    FOLKMOOT_JOIN: ${FOLKMOOT_JOIN:?write a join string to the file .env, as in docs/cluster/install.md}
  # The orphans of a check command would stay zombies if the node were process 1.
  init: true
  restart: unless-stopped
  # A node needs up to 10 s to stop.
  stop_grace_period: 15s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

# --api is a flag, because `docker compose exec` would take the variable FOLKMOOT_API as the node to ask.
# --api-names puts the published port into certificates and client strings.
services:
  node1:
    <<: *node
    command: [run, --name=node1, "--api=0.0.0.0:7117", "--api-names=localhost:7201"]
    ports: ["127.0.0.1:7201:7117"]
    volumes: ["node1:/var/lib/folkmoot"]
  node2:
    <<: *node
    command: [run, --name=node2, "--api=0.0.0.0:7117", "--api-names=localhost:7202"]
    ports: ["127.0.0.1:7202:7117"]
    volumes: ["node2:/var/lib/folkmoot"]
  node3:
    <<: *node
    command: [run, --name=node3, "--api=0.0.0.0:7117", "--api-names=localhost:7203"]
    ports: ["127.0.0.1:7203:7117"]
    volumes: ["node3:/var/lib/folkmoot"]

volumes:
  node1:
  node2:
  node3:

# One KVKeep server beside vLLM on a host with a GPU, and optionally the gateway. docs/getting-started/install.md has the commands.
services:
  kvkeepd:
    image: kvkeep:0.6.0
    # If you add --tokens-file, also add --require-call-tokens (docs/operation/security.md).
    command: [--dram-bytes, 16GiB, --nvme-bytes, 200GiB]
    shm_size: 17gb              # must be larger than --dram-bytes
    ulimits:
      memlock: -1               # io_uring locks the memory of the DRAM tier
    volumes:
      - data:/var/lib/kvkeep
      - socket:/run/kvkeep
    healthcheck:
      test: [CMD, kvkeepctl, status]
      interval: 5s
      start_period: 1h          # the server reads its index first
    stop_grace_period: 30s      # it stops within 25 s
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

  vllm:
    build:
      context: .                # the folder with the Python package
      dockerfile_inline: |
        FROM vllm/vllm-openai:v0.36.0
        COPY kvkeep-*.whl /tmp/
        RUN python3 -m pip install /tmp/kvkeep-*.whl
    # The options are those of docs/engines/vllm.md.
    command:
      - Qwen/Qwen3-0.6B
      - --shutdown-timeout=10
      - --enable-prompt-tokens-details
      - --kv-transfer-config
      - >-
        {"kv_connector": "OffloadingConnector", "kv_role": "kv_both", "kv_connector_extra_config": {
        "spec_name": "TieringOffloadingSpec", "cpu_bytes_to_use": 4294967296,
        "secondary_tiers": [{"type": "KVKeepTier", "module_path": "kvkeep.connectors.vllm_tier",
        "endpoint": "unix:/run/kvkeep/kvkeepd.sock"}]}}
    shm_size: 5gb               # must be larger than cpu_bytes_to_use
    volumes:
      - socket:/run/kvkeep
      - models:/root/.cache/huggingface
    ports: ["127.0.0.1:8000:8000"]
    depends_on:
      kvkeepd:
        condition: service_healthy
    stop_grace_period: 30s
    deploy:
      resources:
        reservations:
          devices: [{driver: nvidia, count: 1, capabilities: [gpu]}]

  gateway:
    # The vLLM above uses the tier, which has no sessions, so KV cache stays until it is evicted. KVKEEP_DATABASE replaces the volume.
    # To serve other hosts, put tls.crt and tls.key into the folder tls, give the key to the user 7070 with mode 0600, and run
    #   export GATEWAY_HOST=0.0.0.0 GATEWAY_FLAGS='--tls-cert /tls/tls.crt --tls-key /tls/tls.key'
    profiles: [gateway]
    image: kvkeep:0.6.0
    entrypoint: [kvkeep-gateway]
    command: --engine http://vllm:8000 --listen 0.0.0.0:8100 --metrics-listen 0.0.0.0:8101 ${GATEWAY_FLAGS:-}
    environment:
      - KVKEEP_API_KEY          # the key that clients must send
      - KVKEEP_DATABASE=${KVKEEP_DATABASE:-/var/lib/kvkeep/conversations.db}
    volumes:
      - conversations:/var/lib/kvkeep
      - socket:/run/kvkeep
      - ./tls:/tls:ro
    ports: ["${GATEWAY_HOST:-127.0.0.1}:8100:8100", "127.0.0.1:8101:8101"]
    healthcheck:
      test: [CMD, kvkeep-gateway, ready, "127.0.0.1:8101"]
      interval: 5s
      start_period: 1h          # the engine downloads and loads its model first
    depends_on: [kvkeepd, vllm]
    stop_grace_period: 45s      # must be 25 s longer than --shutdown-timeout, by default 20 s
    restart: unless-stopped
    read_only: true
    tmpfs: [/tmp]               # for SQLite
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

volumes:
  conversations:
  data:
  socket:
  models:

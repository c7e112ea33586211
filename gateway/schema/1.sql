-- Version 1 of the gateway's database (docs/reference/formats.md). A change gets a new file. Times are Unix milliseconds.

-- One row. `secret` keys the digests and the compaction items. `data_key` is wrapped by the master key, if there is one.
CREATE TABLE secrets (secret BYTEA NOT NULL, data_key BYTEA);

-- Everything that a user or the model has written. A row is never deleted or resized, but zeroed and reused.
CREATE TABLE texts (id BIGSERIAL PRIMARY KEY, digest BYTEA NOT NULL UNIQUE, body BYTEA NOT NULL);

-- A conversation, whose `metadata` is a text, or responses that continue each other.
CREATE TABLE threads (
    id BIGSERIAL PRIMARY KEY,
    name BYTEA NOT NULL,
    tenant TEXT NOT NULL,
    created_at BIGINT NOT NULL,
    expires_at BIGINT,
    metadata BIGINT,
    fingerprint BYTEA,
    state TEXT NOT NULL,
    UNIQUE (name, tenant)
);
CREATE INDEX threads_by_expiry ON threads (expires_at) WHERE expires_at IS NOT NULL;
CREATE INDEX threads_by_fingerprint ON threads (fingerprint) WHERE fingerprint IS NOT NULL;

-- `body` is a text that equal items share.
CREATE TABLE items (
    thread BIGINT NOT NULL,
    ordinal BIGINT NOT NULL,
    name BYTEA NOT NULL,
    body BIGINT NOT NULL,
    is_complete BOOLEAN NOT NULL,
    is_reasoning BOOLEAN NOT NULL,
    PRIMARY KEY (thread, ordinal)
) /* WITHOUT ROWID */;
CREATE INDEX items_by_name ON items (name, thread);
CREATE INDEX items_by_body ON items (body);

-- Its output is the items from `first_output` up to `output_end`. `settings` is a shared text, and `metadata` one of its own.
CREATE TABLE responses (
    name BYTEA NOT NULL,
    thread BIGINT NOT NULL,
    first_output BIGINT NOT NULL,
    output_end BIGINT NOT NULL,
    settings BIGINT NOT NULL,
    metadata BIGINT,
    fields TEXT NOT NULL,
    bookmark TEXT NOT NULL,
    PRIMARY KEY (name, thread)
);
CREATE INDEX responses_by_thread ON responses (thread, output_end);
CREATE INDEX responses_by_settings ON responses (settings);

-- `id` is a digest of the name, which is a text. An erased user keeps only the digest and the time.
CREATE TABLE end_users (
    tenant TEXT NOT NULL,
    id BYTEA NOT NULL,
    name BIGINT,
    erased_at BIGINT NOT NULL,
    PRIMARY KEY (tenant, id)
) /* WITHOUT ROWID */;
CREATE INDEX erased_users ON end_users (tenant, id) WHERE erased_at > 0;

CREATE TABLE thread_users (
    end_user BYTEA NOT NULL,
    thread BIGINT NOT NULL,
    since BIGINT NOT NULL,
    PRIMARY KEY (end_user, thread)
) /* WITHOUT ROWID */;

-- `description`, `original` and `extracted` are texts.
CREATE TABLE files (
    id BIGSERIAL PRIMARY KEY,
    name BYTEA NOT NULL UNIQUE,
    tenant TEXT NOT NULL,
    purpose TEXT NOT NULL,
    expires_at BIGINT,
    description BIGINT NOT NULL,
    original BIGINT NOT NULL,
    extracted BIGINT NOT NULL
);
CREATE INDEX files_by_tenant ON files (tenant, id);
CREATE INDEX files_by_expiry ON files (expires_at) WHERE expires_at IS NOT NULL;

-- Who has uploaded or used a file. Requests without a user count as one user, whose id is zero.
-- `request` is a random number, which the `user` and the `safety_identifier` of one person share.
CREATE TABLE file_users (
    end_user BYTEA NOT NULL,
    file BIGINT NOT NULL REFERENCES files ON DELETE CASCADE,
    since BIGINT NOT NULL,
    request BIGINT NOT NULL,
    is_uploader BOOLEAN NOT NULL,
    PRIMARY KEY (end_user, file)
) /* WITHOUT ROWID */;
CREATE INDEX file_users_by_file ON file_users (file);

-- Sessions of KV cache that are deleted with their holder: a user, a file or a thread.
CREATE TABLE held_sessions (
    holder BYTEA NOT NULL,
    session TEXT NOT NULL,
    expires_at BIGINT NOT NULL,
    PRIMARY KEY (holder, session)
) /* WITHOUT ROWID */;
CREATE INDEX held_sessions_by_expiry ON held_sessions (expires_at);

-- The `--cluster` of every gateway that has used this database.
CREATE TABLE clusters (name TEXT NOT NULL PRIMARY KEY);

-- What remains to be done in each of them.
CREATE TABLE jobs (
    cluster TEXT NOT NULL REFERENCES clusters ON DELETE CASCADE,
    tenant TEXT NOT NULL,
    kind TEXT NOT NULL,
    session TEXT NOT NULL,
    due_at BIGINT NOT NULL,
    passes BIGINT NOT NULL,
    failures BIGINT NOT NULL,
    PRIMARY KEY (tenant, kind, session, cluster)
) /* WITHOUT ROWID */;
CREATE INDEX jobs_by_time ON jobs (cluster, due_at);

-- The conversations that have moved here from sessions, and must never do so again.
CREATE TABLE moved (name BYTEA NOT NULL, tenant TEXT NOT NULL, PRIMARY KEY (name, tenant)) /* WITHOUT ROWID */;

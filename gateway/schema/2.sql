-- Version 2: threads share their history, deletions proceed in steps, and the uses of files follow their threads.
-- It only adds to what version 1 says about a thread, so that one that shares nothing reads the same in both.

-- A thread whose items before the ordinal `start` are those of `parent`, as they were after `edits` of its gaps.
-- It does not inherit the reasoning before `reasoning_from`.
CREATE TABLE thread_branches (
    thread BIGINT NOT NULL PRIMARY KEY,
    parent BIGINT NOT NULL,
    start BIGINT NOT NULL,
    edits BIGINT NOT NULL,
    reasoning_from BIGINT NOT NULL
) /* WITHOUT ROWID */;
CREATE INDEX branches_by_parent ON thread_branches (parent, start);

-- Items that a thread has deleted, from `start` up to `stop`. Their rows stay as long as an older branch inherits them.
-- `is_final`: the thread itself is deleted. `is_due`: there may be rows to remove.
CREATE TABLE thread_gaps (
    thread BIGINT NOT NULL,
    edit BIGINT NOT NULL,
    start BIGINT NOT NULL,
    stop BIGINT NOT NULL,
    is_final BOOLEAN NOT NULL,
    is_due BOOLEAN NOT NULL,
    PRIMARY KEY (thread, edit)
) /* WITHOUT ROWID */;
CREATE INDEX due_gaps ON thread_gaps (thread, edit) WHERE is_due;

-- A bookmark begins with the digest of the response's history.
CREATE INDEX responses_by_history ON responses (substr(bookmark, 25, 12), thread);

-- Texts whose rows may be deleted. `zeroed` counts the bytes of a large one that are overwritten.
CREATE TABLE freed_texts (id BIGINT NOT NULL PRIMARY KEY, zeroed BIGINT NOT NULL) /* WITHOUT ROWID */;

-- The new name stops a running gateway of version 1 from using files and erasing users without `file_uses`.
ALTER TABLE file_users RENAME TO file_requests;

-- The rows with one `party` are one use of a file. It belongs to their users, and to those of the thread with that name.
-- Zeros stand for no user and for no thread.
CREATE TABLE file_uses (
    file BIGINT NOT NULL REFERENCES files ON DELETE CASCADE,
    party BYTEA NOT NULL,
    end_user BYTEA NOT NULL,
    thread BYTEA NOT NULL,
    since BIGINT NOT NULL,
    PRIMARY KEY (file, party, end_user)
) /* WITHOUT ROWID */;
CREATE INDEX file_uses_by_user ON file_uses (end_user);
CREATE INDEX file_uses_by_thread ON file_uses (thread);

-- Holds disk space of PostgreSQL for deletions. It has no index, because truncating one takes space, and no row is changed or deleted.
CREATE TABLE kvkeep_reserve (filler VARCHAR(400) NOT NULL);

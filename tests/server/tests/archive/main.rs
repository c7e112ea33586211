//! Tests of the archive, backups and encryption, with real servers and `kvkeepctl`. Those in `s3` need MinIO: `make test-archive`.

mod backup_commands;
mod backups;
mod bad_storage;
mod deleted;
mod dropped_blocks;
mod dry_runs;
mod encryption;
mod hostile_names;
mod idle;
mod idle_states;
mod late_parts;
mod lookups;
mod losses;
mod lost_cluster;
mod lying_storage;
mod owners;
mod persistent;
mod repairs;
mod s3;
mod sessions;
mod support;
mod tenant_removal;
mod tokens_first;
mod vanishing;
mod wrong_answers;

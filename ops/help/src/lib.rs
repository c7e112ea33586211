//! Shell completion and man pages for all programs.

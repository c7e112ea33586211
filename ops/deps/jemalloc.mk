# make reads this file before jemalloc's own makefile (MAKEFILES in .cargo/config.toml).
#
# jemalloc compiles each source three times, optimized and with debug information: to list its symbols, for a plain archive, and for a
# position-independent one. Only the last is linked.
ifeq ($(CARGO_PKG_NAME),tikv-jemalloc-sys)
override C_OBJS :=
src/%.sym.o: CPPFLAGS += -O0 -g0
src/%.pic.o: CPPFLAGS += -g0
endif

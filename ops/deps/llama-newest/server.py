"""A command line for the llama-server inside the package xllamacpp, which has none. Only for tests.

The flags go through llama.cpp's own parser, so that they and their defaults mean what they mean to the real program."""

import ctypes
import os
import signal
import sys

import xllamacpp

PARSER = "_Z19common_params_parseiPPcR13common_params13llama_examplePFviS0_E"
EXAMPLE_SERVER = 12  # Of the enum llama_example. With another value, the parser refuses the flags of the server.
MARK = 0x4B564B50


def address_of(params: xllamacpp.CommonParams) -> int:
    """Finds the C++ struct within the Python object by its first field."""
    default = params.n_predict
    params.n_predict = MARK
    offset = ctypes.string_at(id(params), type(params).__basicsize__).index(MARK.to_bytes(4, sys.byteorder))
    params.n_predict = default
    return id(params) + offset


def parse(words: list[str]) -> xllamacpp.CommonParams:
    params = xllamacpp.CommonParams()
    parser = ctypes.CDLL(xllamacpp.xllamacpp.__file__)[PARSER]
    parser.restype = ctypes.c_bool
    argv = (ctypes.c_char_p * (len(words) + 1))(*map(os.fsencode, words))
    if not parser(len(words), argv, ctypes.c_void_p(address_of(params)), EXAMPLE_SERVER, None):
        sys.exit(1)
    return params


if __name__ == "__main__":
    server = xllamacpp.Server(parse(sys.argv))
    signal.pause()

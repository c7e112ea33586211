"""`make bench` and `make figures`."""

import sys

from .cli import main
from .parts import PARTS
from .results import ROOT

sys.exit(main(sys.argv[1:], ROOT, PARTS))

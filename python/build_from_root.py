"""The build backend of this folder: hatchling, run in the root of the repository."""

import os
from pathlib import Path

from hatchling.build import *

os.chdir(Path(__file__).resolve().parent.parent)

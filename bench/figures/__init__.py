"""From benchmarks to published figures.

`parts` lists the commands of `make bench`, `run` executes them, and `results` keeps what they measured in bench/results. `tables` and
`simulated` turn these files into Markdown, which `pages` puts into the README and the docs. `chart` draws the charts that
`measured` and `simulated` describe.
"""

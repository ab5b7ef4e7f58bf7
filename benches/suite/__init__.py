"""The parts of `features.py`.

A *case* is one load. It runs on several *systems*: the executables and the peers. The systems take *turns*, and each
turn records figures per operation.

| Module | Content |
|---|---|
| `catalog` | the group `features`: what each interface sends for each feature |
| `workloads` | the other groups |
| `inputs` | the data that a feature needs |
| `actions` | how each interface runs and is measured |
| `turn` | cases, turns and their measurements |
| `systems` | the servers, and their load processes |
| `sdks` | the builds of the load programs in `../contenders` |
| `report` | results, tables and gaps |
"""

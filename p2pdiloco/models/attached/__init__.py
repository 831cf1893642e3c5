"""The model that members build in their own scripts, which can be any `nn.Module`.

`module_state.py` names its tensors, and `module_file.py` describes them for the run.
`module_match.py` checks a script's model against that description.
"""

"""`p2pdiloco doctor`. Only `torch_process` and `visit` import torch, which may be broken."""

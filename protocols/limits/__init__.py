"""The limits that all users of a cluster share, and the one rule for them.

- Whoever fills a limit is refused first. A *reserve* is only for those who stay within a small
  *allowance*. Queues keep it within their settings, and all other limits have it on top.
- From `WARNING_SHARE`, a node reports the limit's largest user and the step. So does a refusal.
- Nothing that frees room is ever refused.

`catalog.py` lists the limits. `names.py` applies the rule to names, and `admission.py` to bytes, by
the reports of `shortages.py`.
A built-in plugin with limits defines `shared_limits()`, which yields their `Use`.
"""

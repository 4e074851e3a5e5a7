"""The limits that all users of a cluster share, and the one rule for them.

- Whoever fills a limit is refused first. Its last part, the *reserve*, is only for those who stay
  within a small *allowance*. Where names belong to sessions, a cap per session does that job.
- From `WARNING_SHARE`, a node reports the limit's largest user and the step. So does a refusal.
- Nothing that frees room is ever refused.

`catalog.py` lists the limits. `space.py` applies the rule to bytes, and `names.py` to names.
A built-in plugin with limits defines `shared_limits()`, which yields their `Use`.
"""

"""The client halves of the built-in protocols. The runtime and the generic core know none.

A client's first queue object adds that of the queues, which takes long to import.
"""

from .core.cache.plugin import CacheClientPlugin
from .core.topics.plugin import TopicClientPlugin
from .core.waits import Waits

BUILTIN = (CacheClientPlugin, TopicClientPlugin, Waits)

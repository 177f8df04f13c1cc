"""Workers: the processes that run a party's programs."""

"""The lines by which a rank's wrapper reports."""

from tfdist.cluster.events import Event, Kind


def report(kind, rank, host, tail, code=0):
    """Returns a failure or an exception, followed by the rank's last lines of output."""
    events = [Event(kind, rank, host=host, code=code)]
    events += [Event(Kind.OUTPUT, rank, text=line) for line in tail]
    return "".join(event.encode() for event in events)

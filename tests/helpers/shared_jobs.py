"""Tells a fixture that does the work of many tests at once which of that work is wanted."""

from collections import defaultdict


def needed_jobs(request):
    """Map each job that a selected test of the fixture's file `needs` to those tests' parameters."""
    jobs = defaultdict(list)
    for item in request.session.items:
        if item.path == request.node.path:
            parameters = item.callspec.params if hasattr(item, "callspec") else {}
            for marker in item.iter_markers("needs"):
                for job in marker.args:
                    jobs[job].append(parameters)
    return dict(jobs)

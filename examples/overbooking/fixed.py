import os
import time

import folkmoot


def place(client: folkmoot.Client, job: str) -> bool:
    """Gives a job of 3 CPUs to the worker ash, which has 8."""
    try:
        client.request("PUT", f"/v1/capacity/ash/placements/{job}", {"cpus": 3})
    except folkmoot.OutcomeUnknown:  # The partition began during the request.
        return False
    except folkmoot.Refused as refusal:
        if refusal.code in ("no-room", "no-quorum"):
            return False
        raise
    client.put(job, {"worker": "ash", "cpus": 3})
    return True


if __name__ == "__main__":
    client = folkmoot.connect()
    print("placing jobs on", [worker.id for worker in client.find("workers")])
    for number in range(1, 1000):
        time.sleep(5)  # A new job arrives.
        job = f"jobs/{os.environ['FOLKMOOT_NODE']}-{number}"
        print(job, "placed" if place(client, job) else "not placed")

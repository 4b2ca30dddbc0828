import os
import time

import folkmoot


def place(client: folkmoot.Client, job: str) -> bool:
    """Gives a job of 3 CPUs to the worker ash, which has 8."""
    used = sum(other.fields["cpus"] for other in client.find("jobs", 'worker == "ash"'))
    if used + 3 > 8:
        return False
    client.put(job, {"worker": "ash", "cpus": 3})
    return True


if __name__ == "__main__":
    client = folkmoot.connect()
    print("placing jobs on", [worker.id for worker in client.find("workers")])
    for number in range(1, 1000):
        time.sleep(5)  # A new job arrives.
        job = f"jobs/{os.environ['FOLKMOOT_NODE']}-{number}"
        print(job, "placed" if place(client, job) else "not placed")

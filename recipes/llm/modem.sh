#!/bin/bash
# Fine-tune a language model with two ranks over 9,600 bit/s, then with LoRA and DDP over a fast link.
# Command:   recipes/llm/modem.sh [options of python -m recipes.llm.modem]
# Hardware:  two CPU cores; Linux with iproute2, as root or where users may create namespaces

export TQDM_DISABLE=1
train="${PYTHON:-python} -m lightning_dopt.recipes.llm.modem"
if [ -z "$MODEM" ]; then
  LOCAL_WORLD_SIZE=1 $train "$@" --steps 0 || exit  # downloads the model
  MODEM=on exec unshare --map-root-user --net --pid --fork --kill-child --mount-proc "$0" "$@"
fi

# Two "machines": this network namespace and another one. The kernel removes them when the script ends.
unshare --net sleep infinity &
there="nsenter --net=/proc/$!/ns/net"
until ip link add modem type veth peer name modem netns $! 2> /dev/null; do sleep 0.1; done
ip addr add 10.78.0.1/24 dev modem
$there ip addr add 10.78.0.2/24 dev modem
for machine in "" "$there"; do
  $machine ip link set lo up  # by which a machine reaches its own address
  $machine ip link set modem up
  $machine tc qdisc add dev modem root tbf rate "${RATE:-9600bit}" burst 1600 latency 60s
done

export HF_HUB_OFFLINE=1 OMP_NUM_THREADS=1 GLOO_SOCKET_IFNAME=modem
export MASTER_ADDR=10.78.0.1 MASTER_PORT=29511 WORLD_SIZE=2 LOCAL_WORLD_SIZE=1 LOCAL_RANK=0
ranks() {
  NODE_RANK=1 $there $train "$@" &
  NODE_RANK=0 $train "$@"
  wait $!
}
{
  ranks "$@"
  for machine in "" "$there"; do $machine tc qdisc del dev modem root; done
  ranks "$@" --method lora
} | awk '!seen[$0]++ { table = table $0 "\n" } END { printf "%s", table }'

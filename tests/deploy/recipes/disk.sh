# Makes the kernel, the disk and the SSH key of a Debian 13 machine with systemd and Docker, in the working directory.
# The machine has nothing of rpcnet, so it can be reused for every version. The argument is Debian's mirror.
set -eu
packages=linux-image-cloud-amd64,systemd-sysv,udev,dbus,openssh-server,procps,iproute2,curl
mmdebstrap --quiet --variant=apt --include=$packages,docker.io,docker-cli,docker-compose,iptables trixie root "$1"

ssh-keygen -q -t ed25519 -N '' -f key
install -D key.pub root/root/.ssh/authorized_keys
echo 'UsePAM no' > root/etc/ssh/sshd_config.d/lab.conf
echo lab > root/etc/hostname
echo '127.0.0.1 localhost lab' > root/etc/hosts
echo 'nameserver 10.77.0.1' > root/etc/resolv.conf
printf '[Match]\nName=en*\n[Network]\nAddress=10.77.0.2/24\nGateway=10.77.0.1\n' > root/etc/systemd/network/lab.network
mkdir root/usr/local/python  # for the Python of the image, whose virtual environment runs here too
chroot root systemctl --quiet enable systemd-networkd
chroot root systemctl --quiet disable docker containerd
chroot root systemctl --quiet mask apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer fstrim.timer

cp root/boot/vmlinuz-* kernel
cp root/boot/initrd.img-* initrd
mkfs.ext4 -q -d root disk 10G
rm -rf --one-file-system root

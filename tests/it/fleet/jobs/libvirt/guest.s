# A guest that fits into a boot sector, and keeps a diary on the shared disk (the second drive).
#
# The disk has one word in each sector, so that two copies never overwrite each other's evidence:
#
#   0  the number of boots       2  the boot that wrote last      4  the last boot that shut down cleanly
#   1  the host that wrote last  3  a boot that ran after the     5  nonzero: ignore the power button (set by the test)
#                                   next one had begun            6  a counter that shows that the guest lives
#
# Assemble it with --defsym HOST=NUMBER.

        .code16
        .set BUFFER, 0x8000
        # SeaBIOS puts the registers of ACPI here.
        .set PM_STATUS, 0x600
        .set PM_ENABLE, 0x602
        .set PM_CONTROL, 0x604
        .set POWER_BUTTON, 0x100
        .set POWER_OFF, 0x2000

        .macro load sector
        mov $\sector + 1, %cx
        call read
        .endm

        .macro store sector, value
        mov \value, %ax
        mov $\sector + 1, %cx
        call write
        .endm

        xor %ax, %ax
        mov %ax, %ds
        mov %ax, %es
        mov %ax, %ss
        mov $0x7c00, %sp
        sti
        mov $PM_ENABLE, %dx
        mov $POWER_BUTTON, %ax
        out %ax, %dx
        # %si keeps the number of this boot, and %di counts.
        load 0
        inc %ax
        mov %ax, %si
        store 0, %si

tick:   inc %di
        store 1, $HOST
        store 2, %si
        store 6, %di
        load 0
        cmp %ax, %si
        je alone
        store 3, %si
alone:  hlt
        mov $PM_STATUS, %dx
        in %dx, %ax
        test $POWER_BUTTON, %ax
        jz tick
        load 5
        test %ax, %ax
        jnz tick
        store 4, %si
        mov $PM_CONTROL, %dx
        mov $POWER_OFF, %ax
        out %ax, %dx
off:    hlt
        jmp off

# Both take the sector in %cx, counted from 1, and the word in %ax.
write:  mov %ax, BUFFER
        mov $0x0301, %ax
        jmp disk
read:   mov $0x0201, %ax
disk:   mov $0x0081, %dx
        mov $BUFFER, %bx
        int $0x13
        mov BUFFER, %ax
        ret

        .org 510
        .word 0xaa55
